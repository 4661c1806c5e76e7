// Requests to the console's API. Each carries the session token, which the page obtains with the secret in its URL.

import { pause } from "./clock.js";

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
/** The HTTP status for a request that failed because the cluster is unreachable or has no leader. */
export const UNAVAILABLE = 503;
/** The status of an `ApiError` if the console itself did not respond. */
const DISCONNECTED = 0;
const RETRY_MILLIS = 2000;

export const hasStatus = (error: unknown, status: number): boolean =>
  error instanceof ApiError && error.status === status;

const TOKEN_KEY = "token";
/** A URL fragment that begins with a slash is a route. Any other fragment is a login secret. */
export const hasSecret = (): boolean => /^#[^/]/.test(location.hash);

/** Rethrows the error of a broken connection with an explanation, unless the page itself aborted the request. */
function disconnected(error: unknown, signal?: AbortSignal): never {
  if (signal?.aborted) throw error;
  throw new ApiError(DISCONNECTED, "The console is not responding. Restart it in the terminal.");
}

async function send(path: string, body: object, signal?: AbortSignal): Promise<Response> {
  const headers = {
    "content-type": "application/json",
    authorization: `Bearer ${localStorage.getItem(TOKEN_KEY) ?? ""}`,
  };
  const request = { method: "POST", headers, body: JSON.stringify(body), signal: signal ?? null };
  const response = await fetch(path, request).catch((error) => disconnected(error, signal));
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
    if (hasStatus(error, 401)) return undefined;
    throw error;
  }
}

export async function post<T>(path: string, body: object, signal?: AbortSignal): Promise<T> {
  return (await send(path, body, signal)).json();
}

/** Repeats a read for as long as an outage lasts, and passes the error of each attempt to `report`. */
export async function retrying<T>(
  read: () => Promise<T>,
  report: (error: unknown) => void,
  signal: AbortSignal,
): Promise<T> {
  while (true) {
    signal.throwIfAborted();
    try {
      return await read();
    } catch (error) {
      if (!hasStatus(error, UNAVAILABLE) && !hasStatus(error, DISCONNECTED)) throw error;
      report(error);
    }
    await pause(RETRY_MILLIS, signal);
  }
}

/** Streams a response of newline-delimited JSON. */
export async function* lines<T>(path: string, body: object, signal: AbortSignal): AsyncGenerator<T> {
  const response = await send(path, body, signal);
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  while (true) {
    const { done, value } = await reader.read().catch((error) => disconnected(error, signal));
    if (done) return;
    const parts = (rest + value).split("\n");
    rest = parts.pop() ?? "";
    for (const part of parts) yield JSON.parse(part);
  }
}
