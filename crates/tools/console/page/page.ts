// The entry point and router. The route is stored in the URL fragment, so that the browser's history works.
//
//   #/keys/KEY?prefix=...&separator=...&revision=...&tab=...      keys in base64
//   #/search?text=...&prefix=...&names=only&revision=...
//   #/leases/ID    #/leases?name=...    #/load?separator=...
//   #/live?prefix=...&separator=...
//   #/cluster?separator=...

import { type About, ApiError, hasSecret, open } from "./api.js";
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
import { fromBase64, type Key, number, parse, query as queryOf, show, toBase64, utf8 } from "./text.js";
import { revisionOf } from "./time.js";
import { Tree } from "./tree.js";
import { deletionOffer, undelete } from "./undelete.js";

interface Route {
  view: string;
  /** The second path segment: a key or a lease ID. */
  key: Key | undefined;
  query: URLSearchParams;
}

function route(): Route {
  const [path = "", query = ""] = location.hash.slice(2).split("?");
  const [view = "", part] = path.split("/");
  const key = part ? decodeURIComponent(part) : undefined;
  return {
    view: view || "keys",
    key: key && view === "keys" ? fromBase64(key) : key,
    query: new URLSearchParams(query),
  };
}

/** Returns the separator, which is the only query parameter that all views share. */
function separatorOf({ query }: Route): { separator?: string } {
  const separator = query.get("separator");
  return separator === null ? {} : { separator };
}

/** Returns the URL of a key or of the tree, preserving the prefix, separator and revision. */
function address(key: Key | undefined, query: URLSearchParams): string {
  const params = new URLSearchParams(query);
  params.delete("tab");
  const path = key === undefined ? "" : `/${encodeURIComponent(toBase64(key))}`;
  return `#/keys${path}${params.size > 0 ? `?${params}` : ""}`;
}

/** Returns the URL of a key or of the tree at another revision, where 0 is the current one. */
function addressAt(key: Key | undefined, query: URLSearchParams, revision: number): string {
  const other = new URLSearchParams(query);
  if (revision > 0) other.set("revision", String(revision));
  else other.delete("revision");
  return address(key, other);
}

class Keys {
  readonly element = element("div", { class: "keys" });
  private tree: Tree | undefined;
  private readonly detail = element("div", { class: "detail" });
  private source = "";
  /** The revision that the user requested. If they entered a time, `note` describes it. */
  private moment = { revision: 0, note: "" };
  private shown: Route | undefined;
  private treeRequests = new AbortController();
  private keyRequests = new AbortController();

  constructor(private readonly about: About) {}

  /** Called when the user switches to another view. The tree's folders stay expanded. */
  leave(): void {
    this.keyRequests.abort();
  }

  async show(route: Route): Promise<void> {
    const { key, query } = route;
    this.shown = route;
    const prefix = fromBase64(query.get("prefix") ?? "");
    const { separator = "/" } = separatorOf(route);
    const revision = Number(query.get("revision") ?? 0);
    const source = JSON.stringify([prefix, separator, revision]);
    this.element.classList.toggle("with-key", key !== undefined);
    let loading: Promise<void> | undefined;
    if (source !== this.source) {
      this.source = source;
      this.treeRequests.abort();
      this.treeRequests = new AbortController();
      const { signal } = this.treeRequests;
      const offer = element("div", { class: "past bar", role: "status" });
      const treeSource = { prefix, separator: parse(separator), revision, signal };
      const emptied = async (isEmpty: boolean) => {
        const parts = isEmpty
          ? await deletionOffer(this.about, treeSource, (at) => addressAt(undefined, query, at))
          : [];
        offer.replaceChildren(...(tree.isEmpty ? parts : []));
      };
      const tree: Tree = new Tree(treeSource, (chosen) => this.go(address(chosen, query)), emptied);
      this.tree = tree;
      const hadFocus = document.activeElement?.closest(".tools");
      const side = element("div", { class: "side" }, tree.age.element, tree.element);
      this.element.replaceChildren(this.tools(prefix, separator, revision, offer), side, this.detail);
      if (hadFocus) this.element.querySelector("input")?.focus();
      const searchNames = () => {
        if (!tree.isEmpty || prefix === "" || prefix.includes(parse(separator))) return;
        const search = new Search({ text: prefix, prefix: "", inValues: false, revision }, signal);
        const title = element("h2", {}, "No key has this prefix. These keys contain it:");
        tree.element.replaceWith(element("div", { class: "tree refused" }, title, search.element));
        tree.age.element.remove();
      };
      loading = tree.start().then(searchNames, async (error) => {
        tree.element.replaceWith(await treeError(error));
        // Retry on the next navigation.
        if (this.tree === tree) this.source = "";
      });
    }
    void Promise.resolve(loading).then(() => this.tree?.mark(key));
    this.keyRequests.abort();
    if (key === undefined) this.detail.replaceChildren(help(prefix, address(prefix, query)));
    else await this.open(key, route, query.get("tab") === "history" ? "history" : "value");
    if (!loading) return;
    await loading;
    if (this.shown !== route || key !== undefined || prefix === "") return;
    // Open the prefix as a key if it names one. Also do so if nothing matches it, because it may be a deleted key that
    // has a history, unless it is the name of a folder.
    const isFolder = separator !== "" && prefix.endsWith(parse(separator));
    if (this.tree?.beginsWithKey || (this.tree?.isEmpty && !isFolder)) await this.open(prefix, route, "value");
  }

  private async open(key: Key, { query }: Route, tab: "value" | "history"): Promise<void> {
    const at = (revision: number) => addressAt(key, query, revision);
    this.keyRequests = new AbortController();
    const { about, keyRequests } = this;
    const revision = Number(query.get("revision") ?? 0);
    const folderAddress = (revision: number) => {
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
    // On a narrow screen, the key pane replaces the tree, so the focus has to move.
    if (back.checkVisibility()) back.focus();
    await pane.start();
  }

  /** Navigates to a fragment, and redraws even if it is already the current one. */
  private go(hash: string): void {
    if (location.hash === hash) void this.show(route());
    else location.hash = hash;
  }

  /** Like `go`, but also reloads the tree. */
  private reload(hash: string): void {
    this.source = "";
    this.go(hash);
  }

  private tools(prefix: Key, separator: string, revision: number, offer: HTMLElement): HTMLElement {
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
    /** Makes an action use the prefix and revision that are in the fields, whether or not they were submitted. */
    const withFields = (act: (prefix: Key, revision: number) => void) => async (event?: Event) => {
      event?.preventDefault();
      try {
        if (at.value !== String(this.moment.revision)) this.moment = await revisionOf(at.value);
      } catch (error) {
        return failure.replaceChildren(problem(error));
      }
      act(parse(field.value), this.moment.revision);
    };
    const showTree = (prefix: Key, revision: number) =>
      this.reload(addressAt(undefined, queryOf(prefix, parse(sepField.value)), revision));
    const search = (_: Key, revision: number) =>
      this.go(searchAddress({ text: utf8(field.value), prefix: "", inValues: true, revision }));
    const restore = (prefix: Key, revision: number) => {
      if (revision === 0) return failure.replaceChildren(problem("Enter a revision or time before the deletion."));
      showTree(prefix, revision);
      void undelete(prefix, revision, () => showTree(prefix, 0));
    };
    return element(
      "form",
      { class: "tools", role: "search", onsubmit: withFields(showTree) },
      field,
      element("label", {}, "Separator ", sepField),
      element("label", {}, "Revision or time ", at),
      element("button", { class: "main" }, "Show"),
      button("Find anywhere", withFields(search)),
      this.about.may_write &&
        revision === 0 &&
        button(
          "New key…",
          () => void edit(null, (key) => this.reload(address(key, new URLSearchParams(separatorOf(route()))))),
        ),
      revision > 0 &&
        element(
          "p",
          { class: "past" },
          `These are the keys as of revision ${number(revision)}. `,
          this.moment.revision === revision && `${this.moment.note} `,
          button("Back to now", () => showTree(parse(field.value), 0)),
          " ",
          this.about.may_write
            ? button("Restore deleted keys…", withFields(restore))
            : "To restore deleted keys, start the console with --write.",
        ),
      failure,
      offer,
    );
  }
}

/** Shown while no key is selected. `keyHref` is the URL of the key whose name equals the tree's prefix. */
function help(prefix: Key, keyHref: string): HTMLElement {
  return element(
    "div",
    { class: "help" },
    element("h1", {}, "Choose a key"),
    element(
      "p",
      {},
      "Its value appears here. History shows its earlier values. For a Kubernetes object, it also names the program that wrote each one.",
    ),
    element("p", {}, "To find a deleted key or prefix, enter its full name above."),
    prefix !== "" &&
      element("p", {}, element("a", { href: keyHref }, "History of the key ", element("bdi", {}, show(prefix)))),
  );
}

async function main(): Promise<void> {
  // Opening a new login URL in this tab changes only the fragment, so the browser does not reload the page by itself.
  addEventListener("hashchange", () => hasSecret() && location.reload());
  // Show a notification for errors that nothing else handles, such as a failed button action.
  addEventListener("unhandledrejection", (event) => {
    if (event.reason?.name === "AbortError") return event.preventDefault();
    notify(messageOf(event.reason));
    if (event.reason instanceof ApiError) event.preventDefault();
  });
  const view = document.getElementById("view") as HTMLElement;
  let about: About;
  try {
    about = await open();
  } catch (error) {
    view.replaceChildren(problem(error));
    return;
  }
  const user = about.user === null ? "" : `${about.user} at `;
  const header = document.getElementById("about");
  const state = element("span");
  const more = about.endpoints.length > 1 ? ` and ${about.endpoints.length - 1} more` : "";
  header?.append(
    element("span", { title: about.endpoints.join(", ") }, `${user}${about.endpoints[0]}${more}`),
    element("span", { class: about.may_write ? "mode writes" : "mode" }, about.may_write ? "writable" : "read only"),
    state,
  );

  let keys: Keys | undefined;
  let running = new AbortController();
  const go = (hash: string) => {
    if (location.hash === hash) void draw();
    else location.hash = hash;
  };
  const draw = async () => {
    const current = route();
    running.abort();
    running = new AbortController();
    const params = new URLSearchParams(separatorOf(current));
    for (const link of document.querySelectorAll("nav a")) {
      const [path] = (link.getAttribute("href") ?? "").split("?");
      link.setAttribute("href", `${path}${params.size > 0 ? `?${params}` : ""}`);
      if (path === `#/${current.view}`) link.setAttribute("aria-current", "page");
      else link.removeAttribute("aria-current");
    }
    if (current.view === "keys") {
      keys ??= new Keys(about);
      if (!keys.element.isConnected) view.replaceChildren(keys.element);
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
    if (hadFocus) (view.querySelector("input") ?? view).focus();
  };
  addEventListener("hashchange", () => void draw());
  // Load the first view before polling the health, but wait only briefly in case the cluster is slow.
  await Promise.race([draw(), new Promise((resolve) => setTimeout(resolve, 500))]).finally(() =>
    health.run(document.getElementById("health") as HTMLElement, state),
  );
}

void main();
