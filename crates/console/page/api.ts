// Requests to the console. Each has the token that the page got for the secret in its address.

/** An answer that is no success, with the words of the cluster or of the console. */
export class ApiError extends Error {
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message);
  }
}

/** The console's words for a revision before the last compaction have this status. */
export const COMPACTED = 410;
/** What the cluster does not allow to this user. */
export const DENIED = 403;

const TOKEN_KEY = "token";
/** What is behind "#" is the place in the page, if it begins with a slash, and otherwise a secret. */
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
  /** The beginning of a command for this cluster. */
  etcdctl: string;
}

/** Uses the secret in the address, if there is one. The address then loses it. */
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
    // The address was used before, perhaps by this browser: then the old token still works.
    if (error instanceof ApiError && error.status === 401) return undefined;
    throw error;
  }
}

export async function post<T>(path: string, body: object, signal?: AbortSignal): Promise<T> {
  return (await send(path, body, signal)).json();
}

/** An answer that comes line by line. */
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
