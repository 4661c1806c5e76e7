import { activity, gaps, who } from "./activity.js";
import { DENIED, hasStatus, post } from "./api.js";
import { confirmation } from "./change.js";
import { section, ticking } from "./clock.js";
import { button, element, keyLink, notify, quiet, table } from "./element.js";
import { counted, duration, fromBase64, number, parse, show, toBase64 } from "./text.js";
const WAITERS_SHOWN = 3;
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
function renewer(sample, id) {
    const found = sample.leases.find((lease) => lease.id === id);
    if (!found)
        return "unknown";
    return element("span", {}, who(found.renewer), !found.is_renewed && ", granted only");
}
const unlessDenied = (request) => request.catch((error) => (hasStatus(error, DENIED) ? undefined : Promise.reject(error)));
export async function leases(signal) {
    const all = await unlessDenied(post("/api/leases", {}, signal));
    if (all?.count === 0)
        return [quiet("There are no leases.")];
    const sample = await activity({ about: "leases" }, signal);
    const own = sample.leases.map(({ id, ttl, idle_seconds }) => ({
        id,
        seconds: Math.floor(ttl - idle_seconds),
        granted_seconds: ttl,
    }));
    const rows = (all?.soonest ?? own).map((lease) => [
        leaseLink(lease.id),
        timeLeft(lease),
        duration(lease.granted_seconds),
        renewer(sample, lease.id),
    ]);
    const checked = all && all.asked < all.count ? `, of ${number(all.asked)} checked` : "";
    return [
        quiet(all ? `${counted(all.count, "lease")}. Next to expire${checked}:` : "You may not list all leases."),
        ...(rows.length > 0 ? [table(["Lease", "Expires in", "Granted for", "Renewed by"], rows, "Leases")] : []),
        ...gaps(sample),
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
    const sample = await activity({ about: "lease", id }, signal);
    const by = element("p", {}, "Renewed by: ", renewer(sample, found.id));
    return [times, by, ...gaps(sample), ...keysOf(found), revokeControl(about, found.id)];
}
function lock(about, { name, count, queue }, sample) {
    const title = show(fromBase64(name));
    const heading = element("h3", {}, element("bdi", {}, title));
    if (queue.length === 0)
        return element("div", {}, heading, quiet(`It has ${counted(count, "key")}, too many to sort.`));
    const isElection = queue.some(({ value }) => value !== "");
    const rows = queue.map(({ key, create_revision, value, lease: held }, index) => [
        index > 0 ? `waiting (#${index})` : element("span", { class: "state good" }, isElection ? "leader" : "holder"),
        held ? renewer(sample, held.id) : "",
        keyLink(fromBase64(key)),
        ...(isElection ? [element("bdi", {}, show(fromBase64(value)))] : []),
        `revision ${number(create_revision)}`,
        held ? leaseLink(held.id) : "none",
        held ? timeLeft(held) : "never",
    ]);
    const headers = ["Position", "Client", "Key", ...(isElection ? ["Value"] : []), "Since", "Lease", "Expires in"];
    const holder = queue[0]?.lease;
    const next = holder
        ? `It is released when the ${isElection ? "leader" : "holder"} gives it up, or when its lease expires. If the lease is being renewed, its client is still running.`
        : "The first key has no lease, so it stays until somebody deletes it.";
    return element("div", { class: "lock" }, heading, table(headers, rows, `Queue of ${title}`), count > queue.length && quiet(`${number(count - queue.length)} more waiting.`), quiet(next), holder && revokeControl(about, holder.id));
}
function otherLocks({ locks: all }, found) {
    const shown = new Set(found.map(({ name }) => show(fromBase64(name))));
    const contender = ({ lease, renewer }) => element("div", {}, renewer ? who(renewer) : lease ? leaseLink(lease, `lease ${lease}`) : "a key without a lease");
    const rows = all
        .filter(({ name }) => !shown.has(name))
        .map(({ name, holder, waiters, waiter_count }) => [
        element("bdi", {}, name),
        holder ? contender(holder) : "unknown",
        number(waiter_count),
        element("div", {}, ...waiters.slice(0, WAITERS_SHOWN).map(contender)),
    ]);
    return rows.length > 0 ? [table(["Lock", "Holder", "Waiters", "Next"], rows, "Other locks")] : [];
}
async function locks(about, name, signal) {
    const body = { name: name === undefined ? null : toBase64(name) };
    const request = post("/api/locks", body, signal);
    const found = await (name === undefined ? unlessDenied(request) : request);
    const { locks: all, is_cut } = found ?? { locks: [], is_cut: true };
    if (all.length === 0 && !is_cut)
        return [];
    all.sort((a, b) => b.count - a.count);
    const sample = await activity({ about: "leases" }, signal);
    const more = found ? "There may be more locks." : "You may not search all leases for locks.";
    return [
        ...all.map((item) => lock(about, item, sample)),
        ...(is_cut && name === undefined ? otherLocks(sample, all) : []),
        ...(is_cut ? [quiet(`${more} Enter the name of one to see it.`)] : []),
        ...(name === undefined ? [] : gaps(sample)),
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
