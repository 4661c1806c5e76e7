export class ApiError extends Error {
    status;
    constructor(status, message) {
        super(message);
        this.status = status;
    }
}
export const COMPACTED = 410;
export const DENIED = 403;
const TOKEN_KEY = "token";
export const hasSecret = () => /^#[^/]/.test(location.hash);
async function send(path, body, signal) {
    const headers = {
        "content-type": "application/json",
        authorization: `Bearer ${localStorage.getItem(TOKEN_KEY) ?? ""}`,
    };
    let response;
    try {
        response = await fetch(path, { method: "POST", headers, body: JSON.stringify(body), signal: signal ?? null });
    }
    catch (error) {
        if (signal?.aborted)
            throw error;
        throw new ApiError(0, "The console is not responding. Restart it in the terminal.");
    }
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
        if (error instanceof ApiError && error.status === 401)
            return undefined;
        throw error;
    }
}
export async function post(path, body, signal) {
    return (await send(path, body, signal)).json();
}
export async function* lines(path, body, signal) {
    const response = await send(path, body, signal);
    if (!response.body)
        return;
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    while (true) {
        const { done, value } = await reader.read();
        if (done)
            return;
        const parts = (rest + value).split("\n");
        rest = parts.pop() ?? "";
        for (const part of parts)
            yield JSON.parse(part);
    }
}
