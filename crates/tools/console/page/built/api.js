import { pause } from "./clock.js";
export class ApiError extends Error {
    status;
    constructor(status, message) {
        super(message);
        this.status = status;
    }
}
export const COMPACTED = 410;
export const DENIED = 403;
export const UNAVAILABLE = 503;
const DISCONNECTED = 0;
const RETRY_MILLIS = 2000;
export const hasStatus = (error, status) => error instanceof ApiError && error.status === status;
const TOKEN_KEY = "token";
export const hasSecret = () => /^#[^/]/.test(location.hash);
function disconnected(error, signal) {
    if (signal?.aborted)
        throw error;
    throw new ApiError(DISCONNECTED, "The console is not responding. Restart it in the terminal.");
}
async function send(path, body, signal) {
    const headers = {
        "content-type": "application/json",
        authorization: `Bearer ${localStorage.getItem(TOKEN_KEY) ?? ""}`,
    };
    const request = { method: "POST", headers, body: JSON.stringify(body), signal: signal ?? null };
    const response = await fetch(path, request).catch((error) => disconnected(error, signal));
    if (response.ok)
        return response;
    const text = await response.text();
    let message = text.trim();
    if (response.headers.get("content-type")?.includes("json"))
        message = JSON.parse(text).error;
    throw new ApiError(response.status, message);
}
export async function open() {
    const opened = hasSecret() ? await exchange() : undefined;
    return opened ?? post("/api/about", {});
}
async function exchange() {
    const secret = location.hash.slice(1);
    history.replaceState(null, "", "#/keys");
    try {
        const { token, about } = await post("/api/session", { secret });
        localStorage.setItem(TOKEN_KEY, token);
        return about;
    }
    catch (error) {
        if (hasStatus(error, 401))
            return undefined;
        throw error;
    }
}
export async function post(path, body, signal) {
    return (await send(path, body, signal)).json();
}
export async function retrying(read, report, signal) {
    while (true) {
        signal.throwIfAborted();
        try {
            return await read();
        }
        catch (error) {
            if (!hasStatus(error, UNAVAILABLE) && !hasStatus(error, DISCONNECTED))
                throw error;
            report(error);
        }
        await pause(RETRY_MILLIS, signal);
    }
}
export async function* lines(path, body, signal) {
    const response = await send(path, body, signal);
    if (!response.body)
        return;
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    while (true) {
        const { done, value } = await reader.read().catch((error) => disconnected(error, signal));
        if (done)
            return;
        const parts = (rest + value).split("\n");
        rest = parts.pop() ?? "";
        for (const part of parts)
            yield JSON.parse(part);
    }
}
