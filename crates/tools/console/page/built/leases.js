import { post } from "./api.js";
import { confirmation } from "./change.js";
import { section, ticking } from "./clock.js";
import { button, element, keyLink, notify, quiet, table } from "./element.js";
import { counted, duration, fromBase64, number, parse, show, toBase64 } from "./text.js";
const TRACKED_LEASES_MAX = 5000;
const latest = new Map();
export const leaseLink = (id, text = id) => element("a", { href: `#/leases/${id}` }, element("code", {}, text));
function timeLeft({ id, seconds }) {
    const [before, at] = [latest.get(id), Date.now()];
    const isRenewed = before !== undefined &&
        (before.isRenewed || seconds > before.seconds || (seconds === before.seconds && at - before.at > 4000));
    if (latest.size > TRACKED_LEASES_MAX)
        latest.clear();
    latest.set(id, { at, seconds, isRenewed });
    return ticking(element("span"), () => {
        const last = latest.get(id) ?? { at, seconds, isRenewed };
        const left = last.seconds - Math.floor((Date.now() - last.at) / 1000);
        return left < 0 ? "expired, unless it was renewed" : `${duration(left)}${last.isRenewed ? " (renewed)" : ""}`;
    });
}
export async function leases(signal) {
    const { count, asked, soonest } = await post("/api/leases", {}, signal);
    if (count === 0)
        return [quiet("There are no leases.")];
    const rows = soonest.map((lease) => [leaseLink(lease.id), timeLeft(lease), duration(lease.granted_seconds)]);
    const caption = asked < count ? `Next to expire, of ${number(asked)} checked:` : "Next to expire:";
    return [
        quiet(`${counted(count, "lease")}. ${caption}`),
        table(["Lease", "Expires in", "Granted for"], rows, "Leases"),
    ];
}
function keysOf({ count, keys }) {
    if (count === null)
        return [quiet("It has too many keys to list.")];
    const items = keys.map((key) => element("li", {}, keyLink(fromBase64(key))));
    return [
        quiet(`It has ${counted(count, "key")}${count > keys.length ? `. These are the first ${keys.length}:` : "."}`),
        element("ul", { class: "names", "aria-label": "Attached keys" }, ...items),
    ];
}
function revoke(id) {
    const preview = async () => {
        const lease = await post("/api/lease", { id });
        if (!lease)
            throw new Error("This lease has expired or was revoked.");
        const text = "Its keys will be deleted, and its locks will pass to the next client. Its owner may still act as if it held them.";
        return [element("p", {}, text), ...keysOf(lease)];
    };
    const act = async () => {
        await post("/api/revoke", { id });
        notify("The lease was revoked");
    };
    return confirmation({ title: `Revoke the lease ${id}?`, action: "Revoke", isRisky: true, preview, act });
}
function revokeControl(about, id) {
    return about.may_write
        ? element("div", { class: "bar" }, button("Revoke the lease…", () => void revoke(id), { class: "risky", "data-lease": id }))
        : element("p", { class: "quiet" }, "This command revokes the lease, and deletes its keys: ", element("code", {}, `${about.etcdctl} lease revoke ${id}`));
}
async function lease(about, id, signal) {
    const found = await post("/api/lease", { id }, signal);
    if (!found)
        return [];
    const times = element("p", {}, `Granted for ${duration(found.granted_seconds)}. Expires in `, timeLeft(found), ".");
    return [times, ...keysOf(found), revokeControl(about, found.id)];
}
function lock(about, { name, count, queue }) {
    const title = show(fromBase64(name));
    const heading = element("h3", {}, element("bdi", {}, title));
    if (queue.length === 0)
        return element("div", {}, heading, quiet(`It has ${counted(count, "key")}, too many to sort.`));
    const isElection = queue.some(({ value }) => value !== "");
    const rows = queue.map(({ key, create_revision, value, lease: held }, index) => [
        index > 0 ? `waiting (#${index})` : element("span", { class: "state good" }, isElection ? "leader" : "holder"),
        keyLink(fromBase64(key)),
        ...(isElection ? [element("bdi", {}, show(fromBase64(value)))] : []),
        `revision ${number(create_revision)}`,
        held ? leaseLink(held.id) : "none",
        held ? timeLeft(held) : "never",
    ]);
    const headers = ["Position", "Key", ...(isElection ? ["Value"] : []), "Since", "Lease", "Expires in"];
    const holder = queue[0]?.lease;
    const next = holder
        ? `It is released when the ${isElection ? "leader" : "holder"} gives it up, or when its lease expires. If the lease is being renewed, its client is still running.`
        : "The first key has no lease, so it stays until somebody deletes it.";
    return element("div", { class: "lock" }, heading, table(headers, rows, `Queue of ${title}`), count > queue.length && quiet(`${number(count - queue.length)} more waiting.`), quiet(next), holder && revokeControl(about, holder.id));
}
async function locks(about, name, signal) {
    const body = { name: name === undefined ? null : toBase64(name) };
    const { locks: all, is_cut } = await post("/api/locks", body, signal);
    all.sort((a, b) => b.count - a.count);
    return [
        ...all.map((item) => lock(about, item)),
        ...(is_cut ? [quiet("There may be more locks. Enter the name of one to see it.")] : []),
    ];
}
async function lockOrLease(about, name, signal) {
    const id = name.trim();
    const asLease = async () => {
        const parts = /^[0-9a-f]{1,16}$/i.test(id) ? await lease(about, id, signal) : [];
        return parts.length > 0 ? [element("div", { class: "lock" }, element("h3", {}, `Lease ${id}`), ...parts)] : [];
    };
    const results = await Promise.allSettled([locks(about, name, signal), asLease()]);
    const found = results.flatMap((result) => (result.status === "fulfilled" ? result.value : []));
    const failure = results.find((result) => result.status === "rejected");
    if (failure && found.length === 0)
        throw failure.reason;
    return found;
}
export function leasesView(about, id, name, signal) {
    const field = element("input", {
        type: "search",
        value: id || show(name ?? ""),
        spellcheck: "false",
        "aria-label": "Lease or lock",
        placeholder: "Lease ID or lock name",
    });
    const onsubmit = (event) => {
        event.preventDefault();
        location.hash = field.value
            ? `#/leases?${new URLSearchParams({ name: toBase64(parse(field.value)) })}`
            : "#/leases";
    };
    const part = (title, load, none) => section(title, () => load().then((parts) => (parts.length > 0 ? parts : [quiet(none)])), signal);
    const parts = () => {
        if (id !== "")
            return [
                part(`Lease ${id}`, () => lease(about, id, signal), "This lease has expired, was revoked, or never existed."),
            ];
        if (name !== undefined)
            return [
                part("Lock or lease", () => lockOrLease(about, name, signal), "No lock has this name, and no lease has this ID."),
            ];
        return [
            part("Locks and elections", () => locks(about, undefined, signal), "No locks or elections were found."),
            section("Leases", () => leases(signal), signal),
        ];
    };
    return element("div", { class: "sections" }, element("h1", { class: "unseen" }, "Leases and locks"), element("form", { class: "bar", onsubmit }, field, element("button", {}, "Show")), ...parts());
}
