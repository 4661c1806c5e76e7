import { post } from "./api.js";
import { Age, pause, update } from "./clock.js";
import { element, messageOf } from "./element.js";
const PAUSE_MILLIS = 1000;
const IDLE_PAUSE_MILLIS = 3500;
export const PERIOD_MAX_MILLIS = 15_000;
const BADGES = {
    healthy: ["healthy", "good"],
    degraded: ["not healthy", "bad"],
    unavailable: ["no writes", "bad"],
    unknown: ["health unknown", ""],
};
export const responds = (member) => member.responds;
const opened = new Set();
function renderFinding(finding, index) {
    const { id, memberId, severity, summary, evidence, advice, command } = finding;
    const style = severity === "critical" ? "finding fault" : "finding";
    const cause = element("strong", {}, summary);
    const rest = [element("p", {}, evidence), element("p", {}, advice), element("code", {}, command)];
    if (index === 0 && severity !== "note")
        return element("div", { class: style }, cause, ...rest);
    const key = `${id} ${memberId}`;
    const ontoggle = () => (details.open ? opened.add(key) : opened.delete(key));
    const details = element("details", { class: style, open: opened.has(key), ontoggle }, element("summary", {}, cause), ...rest);
    return details;
}
function unknown(reason) {
    return element("p", { class: "note" }, element("strong", {}, "The cluster's health is unknown."), ` ${reason}`);
}
function lines({ members, report }) {
    const nodes = [...report.findings, ...report.notes].map(renderFinding);
    if (report.health !== "healthy")
        nodes.unshift(element("p", { class: "verdict" }, report.summary));
    const unseen = report.unseen.filter(({ isEssential }) => isEssential).map(({ text }) => text);
    if (report.health === "unknown")
        nodes.push(unknown(`Not seen: ${unseen.join(" ")}`));
    const read = report.members[members.findIndex(({ is_read }) => is_read)];
    if (read && !["serving", "running", "unknown"].includes(read.state))
        nodes.push(element("p", { class: "note" }, `This page reads from member ${read.id}, so its keys may be stale.`));
    return nodes;
}
class Health {
    latest;
    previous;
    error;
    listeners = new Set();
    listen(draw, signal) {
        const age = new Age();
        const listener = () => {
            if (this.latest && draw(this.latest, this.previous) !== false)
                age.read(this.latest.at);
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
            update(list, await this.read());
            const latest = this.error ? undefined : this.latest;
            const [text, style] = BADGES[latest?.report.health ?? "unknown"];
            state.textContent = text;
            state.className = `mode ${style}`;
            for (const listener of this.listeners)
                listener();
            await pause(latest?.report.isSettled && this.previous ? IDLE_PAUSE_MILLIS : PAUSE_MILLIS, never);
        }
    }
    async read() {
        try {
            const sample = { ...(await post("/api/members", {})), at: Date.now() };
            this.error = undefined;
            this.previous = this.latest && sample.at - this.latest.at <= PERIOD_MAX_MILLIS ? this.latest : undefined;
            this.latest = sample;
            return lines(sample);
        }
        catch (error) {
            this.error = error;
            return [unknown(messageOf(error))];
        }
    }
}
export const health = new Health();
