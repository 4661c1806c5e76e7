import { ApiError, hasSecret, open } from "./api.js";
import { edit } from "./change.js";
import { clusterView } from "./cluster.js";
import { button, element, messageOf, notify, problem } from "./element.js";
import { health } from "./health.js";
import { KeyPane } from "./key.js";
import { leasesView } from "./leases.js";
import { Live } from "./live.js";
import { loadView } from "./load.js";
import { folderOf } from "./rates.js";
import { treeError } from "./rights.js";
import { Search, searchAddress, searchView } from "./search.js";
import { fromBase64, number, parse, query as queryOf, show, toBase64, utf8 } from "./text.js";
import { revisionOf } from "./time.js";
import { Tree } from "./tree.js";
import { deletionOffer, undelete } from "./undelete.js";
function route() {
    const [path = "", query = ""] = location.hash.slice(2).split("?");
    const [view = "", part] = path.split("/");
    const key = part ? decodeURIComponent(part) : undefined;
    return {
        view: view || "keys",
        key: key && view === "keys" ? fromBase64(key) : key,
        query: new URLSearchParams(query),
    };
}
function separatorOf({ query }) {
    const separator = query.get("separator");
    return separator === null ? {} : { separator };
}
function address(key, query) {
    const params = new URLSearchParams(query);
    params.delete("tab");
    const path = key === undefined ? "" : `/${encodeURIComponent(toBase64(key))}`;
    return `#/keys${path}${params.size > 0 ? `?${params}` : ""}`;
}
function addressAt(key, query, revision) {
    const other = new URLSearchParams(query);
    if (revision > 0)
        other.set("revision", String(revision));
    else
        other.delete("revision");
    return address(key, other);
}
class Keys {
    about;
    element = element("div", { class: "keys" });
    tree;
    detail = element("div", { class: "detail" });
    source = "";
    moment = { revision: 0, note: "" };
    shown;
    treeRequests = new AbortController();
    keyRequests = new AbortController();
    constructor(about) {
        this.about = about;
    }
    leave() {
        this.keyRequests.abort();
    }
    async show(route) {
        const { key, query } = route;
        this.shown = route;
        const prefix = fromBase64(query.get("prefix") ?? "");
        const { separator = "/" } = separatorOf(route);
        const revision = Number(query.get("revision") ?? 0);
        const source = JSON.stringify([prefix, separator, revision]);
        this.element.classList.toggle("with-key", key !== undefined);
        let loading;
        if (source !== this.source) {
            this.source = source;
            this.treeRequests.abort();
            this.treeRequests = new AbortController();
            const { signal } = this.treeRequests;
            const offer = element("div", { class: "past bar", role: "status" });
            const treeSource = { prefix, separator: parse(separator), revision, signal };
            const emptied = async (isEmpty) => {
                const parts = isEmpty
                    ? await deletionOffer(this.about, treeSource, (at) => addressAt(undefined, query, at))
                    : [];
                offer.replaceChildren(...(tree.isEmpty ? parts : []));
            };
            const tree = new Tree(treeSource, (chosen) => this.go(address(chosen, query)), emptied);
            this.tree = tree;
            const hadFocus = document.activeElement?.closest(".tools");
            const side = element("div", { class: "side" }, tree.age.element, tree.element);
            this.element.replaceChildren(this.tools(prefix, separator, revision, offer), side, this.detail);
            if (hadFocus)
                this.element.querySelector("input")?.focus();
            const searchNames = () => {
                if (!tree.isEmpty || prefix === "" || prefix.includes(parse(separator)))
                    return;
                const search = new Search({ text: prefix, prefix: "", inValues: false, revision }, signal);
                const title = element("h2", {}, "No key has this prefix. These keys contain it:");
                tree.element.replaceWith(element("div", { class: "tree refused" }, title, search.element));
                tree.age.element.remove();
            };
            loading = tree.start().then(searchNames, async (error) => {
                tree.element.replaceWith(await treeError(error));
                if (this.tree === tree)
                    this.source = "";
            });
        }
        void Promise.resolve(loading).then(() => this.tree?.mark(key));
        this.keyRequests.abort();
        if (key === undefined)
            this.detail.replaceChildren(help(prefix, address(prefix, query)));
        else
            await this.open(key, route, query.get("tab") === "history" ? "history" : "value");
        if (!loading)
            return;
        await loading;
        if (this.shown !== route || key !== undefined || prefix === "")
            return;
        const isFolder = separator !== "" && prefix.endsWith(parse(separator));
        if (this.tree?.beginsWithKey || (this.tree?.isEmpty && !isFolder))
            await this.open(prefix, route, "value");
    }
    async open(key, { query }, tab) {
        const at = (revision) => addressAt(key, query, revision);
        this.keyRequests = new AbortController();
        const { about, keyRequests } = this;
        const revision = Number(query.get("revision") ?? 0);
        const folderAddress = (revision) => {
            const other = new URLSearchParams(query);
            other.set("prefix", toBase64(folderOf(key, parse(query.get("separator") ?? "/")) || key));
            return addressAt(undefined, other, revision);
        };
        const subject = {
            about,
            key,
            revision,
            address: at,
            folderAddress,
            changed: () => this.reload(at(0)),
            signal: keyRequests.signal,
        };
        const pane = new KeyPane(subject, tab);
        const back = button("‹ Keys", () => this.go(address(undefined, query)), { class: "back" });
        this.element.classList.add("with-key");
        this.detail.replaceChildren(back, pane.element);
        if (back.checkVisibility())
            back.focus();
        await pane.start();
    }
    go(hash) {
        if (location.hash === hash)
            void this.show(route());
        else
            location.hash = hash;
    }
    reload(hash) {
        this.source = "";
        this.go(hash);
    }
    tools(prefix, separator, revision, offer) {
        const field = element("input", {
            type: "search",
            class: "prefix",
            value: show(prefix),
            spellcheck: "false",
            autocomplete: "off",
            "aria-label": "Prefix",
            placeholder: "A prefix such as /registry/pods, or a part of a name",
        });
        const sepField = element("input", {
            type: "text",
            class: "separator",
            value: separator,
            spellcheck: "false",
            autocomplete: "off",
        });
        const at = element("input", {
            type: "text",
            class: "revision",
            value: revision || "",
            placeholder: "now",
        });
        const failure = element("div", { class: "past" });
        const withFields = (act) => async (event) => {
            event?.preventDefault();
            try {
                if (at.value !== String(this.moment.revision))
                    this.moment = await revisionOf(at.value);
            }
            catch (error) {
                return failure.replaceChildren(problem(error));
            }
            act(parse(field.value), this.moment.revision);
        };
        const showTree = (prefix, revision) => this.reload(addressAt(undefined, queryOf(prefix, parse(sepField.value)), revision));
        const search = (_, revision) => this.go(searchAddress({ text: utf8(field.value), prefix: "", inValues: true, revision }));
        const restore = (prefix, revision) => {
            if (revision === 0)
                return failure.replaceChildren(problem("Enter a revision or time before the deletion."));
            showTree(prefix, revision);
            void undelete(prefix, revision, () => showTree(prefix, 0));
        };
        return element("form", { class: "tools", role: "search", onsubmit: withFields(showTree) }, field, element("label", {}, "Separator ", sepField), element("label", {}, "Revision or time ", at), element("button", { class: "main" }, "Show"), button("Find anywhere", withFields(search)), this.about.may_write &&
            revision === 0 &&
            button("New key…", () => void edit(null, (key) => this.reload(address(key, new URLSearchParams(separatorOf(route())))))), revision > 0 &&
            element("p", { class: "past" }, `These are the keys as of revision ${number(revision)}. `, this.moment.revision === revision && `${this.moment.note} `, button("Back to now", () => showTree(parse(field.value), 0)), " ", this.about.may_write
                ? button("Restore deleted keys…", withFields(restore))
                : "To restore deleted keys, start the console with --write."), failure, offer);
    }
}
function help(prefix, keyHref) {
    return element("div", { class: "help" }, element("h1", {}, "Choose a key"), element("p", {}, "Its value appears here. History shows its earlier values. For a Kubernetes object, it also names the program that wrote each one."), element("p", {}, "To find a deleted key or prefix, enter its full name above."), prefix !== "" &&
        element("p", {}, element("a", { href: keyHref }, "History of the key ", element("bdi", {}, show(prefix)))));
}
async function main() {
    addEventListener("hashchange", () => hasSecret() && location.reload());
    addEventListener("unhandledrejection", (event) => {
        if (event.reason?.name === "AbortError")
            return event.preventDefault();
        notify(messageOf(event.reason));
        if (event.reason instanceof ApiError)
            event.preventDefault();
    });
    const view = document.getElementById("view");
    let about;
    try {
        about = await open();
    }
    catch (error) {
        view.replaceChildren(problem(error));
        return;
    }
    const user = about.user === null ? "" : `${about.user} at `;
    const header = document.getElementById("about");
    const state = element("span");
    const more = about.endpoints.length > 1 ? ` and ${about.endpoints.length - 1} more` : "";
    header?.append(element("span", { title: about.endpoints.join(", ") }, `${user}${about.endpoints[0]}${more}`), element("span", { class: about.may_write ? "mode writes" : "mode" }, about.may_write ? "writable" : "read only"), state);
    let keys;
    let running = new AbortController();
    const go = (hash) => {
        if (location.hash === hash)
            void draw();
        else
            location.hash = hash;
    };
    const draw = async () => {
        const current = route();
        running.abort();
        running = new AbortController();
        const params = new URLSearchParams(separatorOf(current));
        for (const link of document.querySelectorAll("nav a")) {
            const [path] = (link.getAttribute("href") ?? "").split("?");
            link.setAttribute("href", `${path}${params.size > 0 ? `?${params}` : ""}`);
            if (path === `#/${current.view}`)
                link.setAttribute("aria-current", "page");
            else
                link.removeAttribute("aria-current");
        }
        if (current.view === "keys") {
            keys ??= new Keys(about);
            if (!keys.element.isConnected)
                view.replaceChildren(keys.element);
            await keys.show(current);
            return;
        }
        const separator = parse(params.get("separator") ?? "/");
        const { signal } = running;
        const name = current.query.get("name");
        const views = new Map([
            ["live", () => new Live(fromBase64(current.query.get("prefix") ?? ""), separator, signal).element],
            ["search", () => searchView(current.query, go, signal)],
            ["leases", () => leasesView(about, current.key ?? "", name === null ? undefined : fromBase64(name), signal)],
            ["load", () => loadView(separator, signal)],
        ]);
        keys?.leave();
        const hadFocus = view.contains(document.activeElement);
        view.replaceChildren(views.get(current.view)?.() ?? clusterView(separator, signal));
        if (hadFocus)
            (view.querySelector("input") ?? view).focus();
    };
    addEventListener("hashchange", () => void draw());
    await Promise.race([draw(), new Promise((resolve) => setTimeout(resolve, 500))]).finally(() => health.run(document.getElementById("health"), state));
}
void main();
