import { ask } from "./api.js";
import { Age, pause, update } from "./clock.js";
import { element } from "./element.js";
const PAUSE_MILLIS = 1000;
const SAMPLES = 6;
const BADGES = {
    healthy: ["healthy", "good"],
    degraded: ["not healthy", "bad"],
    unavailable: ["no writes", "bad"],
    unknown: ["health unknown", ""],
};
export const answers = (member) => member.responds;
function line({ severity, summary, evidence, advice, command }) {
    const parts = [element("strong", {}, summary), ` ${evidence} ${advice} `, element("code", {}, command)];
    return element("p", { class: severity === "critical" ? "fault" : "note" }, ...parts);
}
function unknown(reason) {
    return element("p", { class: "note" }, element("strong", {}, "The health is not known."), ` ${reason}`);
}
function lines({ members, report }) {
    const all = [...report.findings, ...report.notes].map(line);
    const unseen = report.unseen.filter(({ isEssential }) => isEssential).map(({ text }) => text);
    if (report.health === "unknown")
        all.push(unknown(`Not seen: ${unseen.join(" ")}`));
    const read = report.members[members.findIndex(({ is_read }) => is_read)];
    if (read && !["serving", "running", "unknown"].includes(read.state))
        all.push(element("p", { class: "note" }, `This page reads from member ${read.id}, so its keys may be old.`));
    return all;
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
            update(list, await this.read());
            const latest = this.error ? undefined : this.samples.at(-1);
            const [text, style] = BADGES[latest?.report.health ?? "unknown"];
            state.textContent = text;
            state.className = `mode ${style}`;
            for (const listener of this.listeners)
                listener();
            await pause(PAUSE_MILLIS, never);
        }
    }
    async read() {
        try {
            const sample = { ...(await ask("/api/members", {})), at: Date.now() };
            this.error = undefined;
            if (this.samples.push(sample) > SAMPLES)
                this.samples.shift();
            return lines(sample);
        }
        catch (error) {
            this.error = error;
            return [unknown(error instanceof Error ? error.message : String(error))];
        }
    }
}
export const health = new Health();
