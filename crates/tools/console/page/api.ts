// Requests to the console's API. Each carries the session token, which the page obtains with the secret in its URL.

/** An error response, with the message from the cluster or the console. */
export class ApiError extends Error {
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message);
  }
}

/** The HTTP status for a request that reads a compacted revision. */
export const COMPACTED = 410;
/** The HTTP status for a request that the user has no permission for. */
export const DENIED = 403;

const TOKEN_KEY = "token";
/** A URL fragment that begins with a slash is a route. Any other fragment is a login secret. */
export const hasSecret = (): boolean => /^#[^/]/.test(location.hash);

async function send(path: string, body: object, signal?: AbortSignal): Promise<Response> {
  const headers = {
    "content-type": "application/json",
    authorization: `Bearer ${localStorage.getItem(TOKEN_KEY) ?? ""}`,
  };
  let response: Response;
  try {
    response = await fetch(path, { method: "POST", headers, body: JSON.stringify(body), signal: signal ?? null });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new ApiError(0, "The console is not responding. Restart it in the terminal.");
  }
  if (response.ok) return response;
  const text = await response.text();
  let message = text.trim();
  if (response.headers.get("content-type")?.includes("json")) message = JSON.parse(text).error;
  throw new ApiError(response.status, message);
}

export interface About {
  endpoints: string[];
  user: string | null;
  may_write: boolean;
  has_backup: boolean;
  /** The prefix of an etcdctl command line that connects to this cluster. */
  etcdctl: string;
}

/** Opens the session. If the URL contains a secret, logs in with it and removes it from the URL. */
export async function open(): Promise<About> {
  const opened = hasSecret() ? await exchange() : undefined;
  return opened ?? post<About>("/api/about", {});
}

async function exchange(): Promise<About | undefined> {
  const secret = location.hash.slice(1);
  history.replaceState(null, "", "#/keys");
  try {
    const { token, about } = await post<{ token: string; about: About }>("/api/session", { secret });
    localStorage.setItem(TOKEN_KEY, token);
    return about;
  } catch (error) {
    // The secret was already used. If this browser used it, the stored token is still valid.
    if (error instanceof ApiError && error.status === 401) return undefined;
    throw error;
  }
}

export async function post<T>(path: string, body: object, signal?: AbortSignal): Promise<T> {
  return (await send(path, body, signal)).json();
}

/** Streams a response of newline-delimited JSON. */
export async function* lines<T>(path: string, body: object, signal: AbortSignal): AsyncGenerator<T> {
  const response = await send(path, body, signal);
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  while (true) {
    const { done, value } = await reader.read();
    if (done) return;
    const parts = (rest + value).split("\n");
    rest = parts.pop() ?? "";
    for (const part of parts) yield JSON.parse(part);
  }
}
