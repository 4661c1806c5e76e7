import { ask } from "./api.js";
import { Age, pause, update } from "./clock.js";
import { element } from "./element.js";
import { number } from "./text.js";
const PAUSE_MILLIS = 2000;
const SAMPLES = 6;
const LAG_ENTRIES = 5000;
const NOTICE_MILLIS = 14 * 86400 * 1000;
export const nameOf = ({ name, id }) => (name ? `${name} (${id})` : id);
export const answers = (member) => Boolean(member.status || member.metrics || member.is_denied);
const hasLeader = ({ status, metrics }) => status?.has_leader ?? metrics?.has_leader ?? undefined;
const haveAnswered = new Set();
export function isOutOfReach(member, all) {
    return !haveAnswered.has(member.id) && all.some(({ metrics }) => metrics?.peers.includes(member.id));
}
export function lagOf({ status }, all) {
    return status ? Math.max(...all.map((other) => other.status?.applied_index ?? 0)) - status.applied_index : 0;
}
function ofQuorum(members) {
    const voters = members.filter((member) => !member.is_learner);
    const missing = voters.filter((member) => !answers(member));
    const [there, needed] = [voters.length - missing.length, Math.floor(voters.length / 2) + 1];
    const effect = "Writes fail, and this page shows what one member has, which may be old.";
    if (there >= needed) {
        const next = "An election takes a few seconds. If this stays, check the network between the peer URLs, and the disks.";
        return { what: `The cluster has no leader. ${effect}`, next };
    }
    const names = missing.map(nameOf);
    const which = needed - there === 1 ? names.join(" or ") : `at least ${needed - there} of ${names.join(", ")}`;
    return {
        what: `The quorum is lost: ${there} of ${voters.length} voting members can be reached, and ${needed} are needed. ${effect}`,
        next: `Start ${which} again. If that is not possible, see "The quorum is lost for good" in docs/CLUSTERS.md.`,
    };
}
function ofAlarm({ member, alarm }, members) {
    const own = members.find(({ id }) => id === member);
    const what = `Alarm ${alarm} of member ${member}${own?.name ? ` (${own.name})` : ""}`;
    if (alarm !== "NOSPACE") {
        const next = "Compare the members with `etcdctl endpoint hashkv --cluster`, replace the one that differs, then run `etcdctl alarm disarm`.";
        return { what: `${what}: the cluster refuses reads and writes of keys.`, next };
    }
    const next = own?.metrics?.is_etched
        ? "Delete keys and run `etcdctl compact`, free the disk, or raise --quota-backend-bytes. The alarm ends by itself when there is space."
        : "Run `etcdctl compact` and `etcdctl defrag --cluster`, or raise --quota-backend-bytes. Then run `etcdctl alarm disarm`.";
    return { what: `${what}: the cluster takes no new data.`, next };
}
function ofRepairs(member) {
    const repairs = Object.entries(member.metrics?.repairs ?? {}).map(([kind, count]) => `${kind}: ${number(count)}`);
    if (member.metrics?.is_repairing) {
        const next = "Leave it running, and do not stop another member until it is done. Its log says what was damaged.";
        return [{ what: `Member ${nameOf(member)} is under repair.`, next }];
    }
    if (repairs.length === 0)
        return [];
    const what = `Member ${nameOf(member)} has repaired itself earlier (${repairs.join(", ")}).`;
    return [{ what, next: "Read in its log what was damaged, and check its disk and memory.", isNote: true }];
}
function ofCertificates(member) {
    const near = (member.metrics?.certificates ?? []).filter(({ expiry }) => expiry * 1000 < Date.now() + NOTICE_MILLIS);
    const expiries = near.map(({ port, kind, name, expiry }) => {
        const own = `The ${port} certificate of member ${nameOf(member)}`;
        const which = kind === "" ? own : `The certificate of the ${kind === "ca" ? "CA" : port} "${name}"`;
        const isPast = expiry * 1000 < Date.now();
        const what = `${which} ${isPast ? "has expired" : "expires"} on ${new Date(expiry * 1000).toUTCString()}.`;
        return { what, next: "Renew it. New connections fail after that time.", isNote: !isPast || kind !== "" };
    });
    const failures = (member.metrics?.failed_reloads ?? []).map((port) => ({
        what: `Member ${nameOf(member)} refuses a changed TLS file of its ${port} port.`,
        next: "Its log says why. Correct the file before the member restarts.",
    }));
    return [...expiries, ...failures];
}
function ofMember(member, all) {
    const name = `Member ${nameOf(member)}`;
    const old = member.is_read ? " This page reads from it, so its keys may be old." : "";
    const remove = `\`etcdctl member remove ${member.id}\``;
    if (member.metrics?.is_repairing)
        return [];
    if (member.urls.length === 0) {
        const next = `Start it with --initial-cluster-state existing, or run ${remove}.`;
        return [{ what: `${name} was added, but has not started.`, next }];
    }
    if (isOutOfReach(member, all))
        return [];
    if (!answers(member)) {
        const next = `Start it again, or check the network. If it is lost for good, run ${remove} and add a new one.`;
        return [{ what: `${name} is away: it does not answer at ${member.urls.join(", ")}.`, next }];
    }
    if (hasLeader(member) === false)
        return [{ what: `${name} is cut off from the leader.${old}`, next: "Check the network between the peer URLs." }];
    if (lagOf(member, all) >= LAG_ENTRIES)
        return [{ what: `${name} is far behind.${old}`, next: "If it does not catch up, check its disk and its network." }];
    return [];
}
function ofReach(members) {
    const hidden = members.filter((member) => isOutOfReach(member, members)).map(nameOf);
    const what = `The console cannot reach ${hidden.join(" and ")}, but other members have a connection.`;
    const next = "Behind a tunnel or a load balancer, this is normal. Otherwise check whether the process hangs.";
    return hidden.length > 0 ? [{ what, next, isNote: true }] : [];
}
function findings({ members, alarms }) {
    if (!members.some(answers)) {
        const next = `Check that ${members.map(nameOf).join(", ")} can be reached from this machine, and start what does not run.`;
        return [{ what: "No member answers.", next }];
    }
    const leaders = members.map(hasLeader);
    const isLeaderless = leaders.includes(false) && !leaders.includes(true);
    return [
        ...(isLeaderless ? [ofQuorum(members)] : members.flatMap((member) => ofMember(member, members))),
        ...(isLeaderless ? [] : ofReach(members)),
        ...alarms.map((alarm) => ofAlarm(alarm, members)),
        ...members.flatMap(ofRepairs),
        ...new Map(members.flatMap(ofCertificates).map((finding) => [finding.what, finding])).values(),
    ];
}
function line({ what, next, isNote }) {
    const parts = next.split("`").map((part, at) => (at % 2 === 1 ? element("code", {}, part) : part));
    return element("p", { class: isNote ? "note" : "fault" }, element("strong", {}, what), " ", ...parts);
}
class Health {
    samples = [];
    error;
    listeners = new Set();
    listen(draw, signal) {
        const age = new Age();
        const listener = () => {
            const sample = this.samples.at(-1);
            if (sample && draw(sample) !== false)
                age.read(sample.at);
            if (this.error)
                age.failed(this.error);
        };
        this.listeners.add(listener);
        signal.addEventListener("abort", () => this.listeners.delete(listener));
        listener();
        return age.element;
    }
    async run(list, state) {
        const never = new AbortController().signal;
        while (true) {
            const found = await this.read();
            const isSick = found.some(({ isNote }) => !isNote);
            update(list, found.map(line));
            const isKnown = this.samples.at(-1)?.members.every(({ status }) => status);
            state.textContent = isSick ? "not healthy" : isKnown ? "healthy" : "no fault seen";
            state.className = `mode ${isSick ? "bad" : isKnown ? "good" : ""}`;
            for (const listener of this.listeners)
                listener();
            await pause(PAUSE_MILLIS, never);
        }
    }
    async read() {
        try {
            const sample = { ...(await ask("/api/members", {})), at: Date.now() };
            this.error = undefined;
            for (const { id } of sample.members.filter(answers))
                haveAnswered.add(id);
            if (this.samples.push(sample) > SAMPLES)
                this.samples.shift();
            return findings(sample);
        }
        catch (error) {
            this.error = error;
            return [{ what: "The health is not known.", next: error instanceof Error ? error.message : String(error) }];
        }
    }
}
export const health = new Health();
