"""Writes all mutants of a file into one source text. Each has a switch that is read while the program runs.

    a < b   becomes   (match () { _ if on(7) => a == b, _ if on(8) => a > b, _ => a < b })

The expression that is repeated is called a site. It contains all operators that bind together with the mutated one, so
each variant means the same as the mutated file.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

import tree_sitter_rust
from tree_sitter import Language, Node, Parser

from listing import Mutant

OPERATIONS = ("binary_expression", "unary_expression", "compound_assignment_expr")
# Appended to the root of each crate. MUTANT names the mutant that is on. MUTANTS_REACHED names a file for those that a
# test reaches.
SWITCHBOARD = """
#[allow(unsafe_code)]
pub(crate) mod mutant {
    use std::io::Write;
    const OFF: u8 = 1;
    const ON: u8 = 2;
    static mut STATES: [u8; COUNT] = [0; COUNT];

    #[inline(always)]
    pub(crate) fn on(number: usize) -> bool {
        unsafe { STATES[number] != OFF && (STATES[number] == ON || first(number)) }
    }

    fn first(number: usize) -> bool {
        let line = format!("CRATE:{number}\\n");
        if let Some(path) = std::env::var_os("MUTANTS_REACHED") {
            let file = std::fs::OpenOptions::new().append(true).open(path);
            let _ = file.and_then(|mut file| file.write_all(line.as_bytes()));
        }
        let is_on = std::env::var("MUTANT").is_ok_and(|name| name == line.trim());
        unsafe { STATES[number] = if is_on { ON } else { OFF } };
        is_on
    }
}
"""


@dataclass
class Switched:
    """A source text with switches."""

    text: bytearray = field(default_factory=bytearray)
    # The bytes of each variant, and of each site with all its variants.
    variants: list[tuple[range, Mutant]] = field(default_factory=list)
    sites: list[tuple[range, list[Mutant]]] = field(default_factory=list)


def switchboard(crate: str, count: int) -> bytes:
    """The module with the switches of a crate."""
    return SWITCHBOARD.replace("COUNT", str(count)).replace("CRATE", crate).encode()


def upwards(node: Node | None) -> Iterator[Node]:
    """A node, and all that contain it."""
    while node is not None:
        yield node
        node = node.parent


def function_of(node: Node) -> Node | None:
    """The function that a node is in. None if the compiler may have to compute the node."""
    for outer in upwards(node):
        if outer.type in ("const_item", "static_item", "const_block", "array_type", "enum_variant"):
            return None
        if outer.type == "function_item":
            words = [word.type for child in outer.children if child.type == "function_modifiers" for word in child.children]
            return None if "const" in words else outer
    return None


def site_of(mutant: Mutant, node: Node) -> Node | None:
    """The site of a mutant that changes this node. None if the mutant cannot have a switch."""
    function = function_of(node)
    if function is None:
        return None
    if mutant.genre == "FnValue":
        returned = function.child_by_field_name("return_type")
        # Two branches cannot have different types behind one `impl`.
        is_opaque = returned is not None and b"impl " in (returned.text or b"")
        return None if is_opaque else function.child_by_field_name("body")
    if mutant.genre in ("MatchArm", "MatchArmGuard", "StructField"):
        kind = "struct_expression" if mutant.genre == "StructField" else "match_expression"
        return next((outer for outer in upwards(node) if outer.type == kind), None)
    site = None
    for outer in upwards(node.parent):
        if outer.type not in OPERATIONS:
            break
        site = outer
    return site


def with_switches(source: bytes, mutants: list[Mutant]) -> Switched:
    """The text of a file with those of its mutants that can have a switch."""
    root = Parser(Language(tree_sitter_rust.language())).parse(source).root_node
    lines = source.splitlines(keepends=True)

    def offset(line: int, column: int) -> int:
        return sum(map(len, lines[:line - 1])) + len(lines[line - 1].decode()[:column - 1].encode())

    sites: dict[Node, list[tuple[Mutant, bytes]]] = defaultdict(list)
    for mutant in mutants:
        start, end = offset(*mutant.start), offset(*mutant.end)
        node = root.descendant_for_byte_range(start, end)
        site = site_of(mutant, node) if node else None
        if site is not None:
            rest = source[end:site.end_byte]
            # A field that is deleted takes its comma along.
            rest = rest.removeprefix(b",") if mutant.genre == "StructField" else rest
            sites[site].append((mutant, source[site.start_byte:start] + mutant.replacement.encode() + rest))
    switched = Switched()
    write(switched, source, root, sites)
    return switched


def write(out: Switched, source: bytes, node: Node, sites: dict[Node, list[tuple[Mutant, bytes]]]) -> None:
    """Appends the text of a node."""
    began, variants = len(out.text), sites.get(node, [])
    before, after = {"block": (b"{", b"}"), "match_expression": (b"", b"")}.get(node.type, (b"(", b")"))
    if variants:
        out.text += before + b"match () { "
        for mutant, text in variants:
            out.text += b"_ if crate::mutant::on(%d) => " % mutant.number
            out.variants.append((range(len(out.text), len(out.text) + len(text)), mutant))
            out.text += text + b", "
        out.text += b"_ => "
    done = 0 if node.parent is None else node.start_byte
    for child in node.children:
        out.text += source[done:child.start_byte]
        write(out, source, child, sites)
        done = child.end_byte
    out.text += source[done:node.end_byte]
    if variants:
        out.text += b" }" + after
        out.sites.append((range(began, len(out.text)), [mutant for mutant, _ in variants]))
