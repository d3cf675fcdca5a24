"""Describes and compares Rust APIs.

    api.py describe DIRECTORY FILE    saves the API that the rustdoc JSON in a directory has
    api.py compare OLD NEW            prints what a program that uses the first can no longer rely on

An API is a set of facts about public paths. Every old fact must still hold. Facts are stricter than the compiler: a signature
must stay as it is, apart from the names of arguments and the modules that define its types.
"""

import json
import lzma
import sys
from pathlib import Path

# Auto traits that a program cannot name on stable Rust.
UNSTABLE_TRAITS = {"Freeze", "UnsafeUnpin", "StructuralPartialEq", "TrivialClone"}

# Crates whose items were released in another crate, which re-exports them.
SPLIT_FROM = {"kv_client": "kv", "etcd_proto": "etcd", "sim_engine": "raftkv_sim"}

# Types that were released under another name, which is re-exported.
RELEASED_AS = {
    "raft::Bootstrap": "raft::Founding",
    "raft::HaltMarker": "raft::Hold",
    "raft::LocalState": "raft::Own",
    "raft::MemberState": "raft::Standing",
    "raft::Preflight": "raft::Contest",
    "raft::ProbeResponder": "raft::Presence",
    "raft::ProbedPeer": "raft::Sight",
    "raft::Prober": "raft::Inquirer",
    "raft::RecoveryClaim": "raft::Claim",
    "raft::StartOptions": "raft::Wishes",
}


def origin(crate):
    return SPLIT_FROM.get(crate, crate)


class Api:
    """The facts of one crate: a value for each (path, aspect)."""

    def __init__(self, file):
        self.crate = json.loads(file.read_text())
        self.facts = {}
        self.reexports = {}
        root = self.item(self.crate["root"])
        self.name = root["name"]
        self.visit(root, self.name, ())

    def item(self, id):
        return self.crate["index"].get(str(id))

    def plain(self, value):
        """A type, bound or signature without ids and without the spelling of its paths."""
        if isinstance(value, list):
            return [self.plain(part) for part in value]
        if not isinstance(value, dict):
            return value
        if "id" in value and "path" in value:
            defined = self.crate["paths"].get(str(value["id"]))
            name = f"{origin(defined['path'][0])}::{defined['path'][-1]}" if defined else value["path"].split("::")[-1]
            name = RELEASED_AS.get(name, name)
            return [name, self.plain(value["args"])] if value["args"] else name
        if "is_c_variadic" in value:
            value = {**value, "inputs": [type for _, type in value["inputs"]]}
        return {key: self.plain(part) for key, part in value.items() if part not in (None, [], False)}

    def visit(self, item, path, modules):
        ((kind, inner),) = item["inner"].items()
        self.facts[path, kind] = None
        is_open = "non_exhaustive" in item["attrs"]
        if kind == "module":
            if item["id"] not in modules:
                self.visit_members(inner["items"], path, (*modules, item["id"]))
        elif kind in ("struct", "enum", "union"):
            self.facts[path, "generics"] = self.plain(inner["generics"])
            self.facts.update({(path, str(attr)): None for attr in item["attrs"] if "repr" in attr})
            (self.visit_enum if kind == "enum" else self.visit_fields)(inner, path, is_open)
            self.visit_impls(inner["impls"], path)
        elif kind == "variant":
            self.facts[path, "discriminant"] = inner["discriminant"]
            self.visit_fields(inner, path, is_open)
        elif kind == "trait":
            self.visit_trait(inner, path)
        elif kind == "function":
            header = dict(inner["header"])
            if header.pop("is_const"):
                self.facts[path, "const"] = None
            self.facts[path, "signature"] = self.plain([inner["sig"], inner["generics"], header])
        elif kind in ("constant", "static", "assoc_const"):
            self.facts[path, "type"] = self.plain(inner["type"])
        elif kind in ("type_alias", "assoc_type"):
            self.facts[path, "definition"] = self.plain(inner)

    def visit_members(self, ids, path, modules):
        for item in filter(None, map(self.item, ids)):
            use = item["inner"].get("use")
            target = use and self.item(use["id"])
            if not use:
                self.visit(item, f"{path}::{item['name']}", modules)
            elif not target and use["source"].split("::")[0] in SPLIT_FROM:
                self.reexports[f"{path}::{use['name']}"] = use["source"]
            elif not target:
                self.facts[f"{path}::{use['name']}", "re-export"] = self.plain({"id": use["id"], "path": use["source"], "args": None})
            elif use["is_glob"]:
                (inner,) = target["inner"].values()
                self.visit_members(inner.get("items") or inner.get("variants", []), path, modules)
            else:
                self.visit(target, f"{path}::{use['name']}", modules)

    def visit_fields(self, inner, path, is_open):
        ((shape, fields),) = inner["kind"].items() if isinstance(inner.get("kind"), dict) else [("unit", [])]
        if isinstance(fields, dict):
            is_open, fields = is_open or fields["has_stripped_fields"], fields["fields"]
        fields = [self.item(id) for id in fields]
        for field in filter(None, fields):
            self.facts[f"{path}::{field['name']}", "field"] = self.plain(field["inner"]["struct_field"])
        if not is_open and all(fields):
            self.facts[path, "all fields"] = [shape, sorted(field["name"] for field in fields)]

    def visit_enum(self, inner, path, is_open):
        variants = [self.item(id) for id in inner["variants"]]
        for position, variant in enumerate(variants):
            self.visit(variant, f"{path}::{variant['name']}", ())
            self.facts[f"{path}::{variant['name']}", "position"] = position
        if not is_open and not inner["has_stripped_variants"]:
            self.facts[path, "all variants"] = [variant["name"] for variant in variants]

    def visit_trait(self, inner, path):
        self.facts[path, "declaration"] = self.plain([inner["generics"], inner["bounds"], inner["is_unsafe"]])
        if inner["is_dyn_compatible"]:
            self.facts[path, "dyn compatible"] = None
        required = set()
        for item in map(self.item, inner["items"]):
            self.visit(item, f"{path}::{item['name']}", ())
            ((kind, member),) = item["inner"].items()
            if not member[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind]]:
                required.add(item["name"])
        self.facts[path, "required items"] = sorted(required)
        # Those for this crate's types are listed with the types.
        impls = [(id, self.item(id)["inner"]["impl"]["for"]) for id in inner["implementations"]]
        self.visit_impls([id for id, type in impls if not self.item(type.get("resolved_path", {}).get("id"))], path)

    def visit_impls(self, ids, path):
        for impl in (self.item(id)["inner"]["impl"] for id in ids):
            items = list(filter(None, map(self.item, impl["items"])))
            header = self.plain([impl["for"], impl["generics"]])
            if not impl["trait"]:
                for item in items:
                    self.visit(item, f"{path}::{item['name']}", ())
                    self.facts[f"{path}::{item['name']}", f"in impl {json.dumps(header)}"] = None
            elif not (impl["blanket_impl"] or impl["is_negative"] or impl["trait"]["path"].split("::")[-1] in UNSTABLE_TRAITS):
                types = {item["name"]: item["inner"]["assoc_type"] for item in items if "assoc_type" in item["inner"]}
                self.facts[path, f"impl {json.dumps([self.plain(impl['trait']), header[0]])}"] = [header[1], self.plain(types)]


def facts(directory):
    found, reexports = {}, {}
    for file in sorted(directory.glob("*.json")):
        api = Api(file)
        found.update(api.facts)
        reexports.update(api.reexports)
    for alias, source in reexports.items():
        below = [(path, aspect) for path, aspect in found if f"{path}::".startswith(f"{source}::")]
        found.update({(alias + path.removeprefix(source), aspect): found[path, aspect] for path, aspect in below})
    # `impl From<A> for B` is a fact of both types, but only the crate of B knows it.
    conversions = [(aspect, value) for (_, aspect), value in found.items() if aspect.startswith('impl [["core::From"')]
    for path in {path for path, aspect in found if aspect in ("struct", "enum") and path.startswith(tuple(reexports))}:
        name = json.dumps(f"{path.split('::')[0]}::{path.split('::')[-1]}")
        found.update({(path, aspect): value for aspect, value in conversions if name in aspect})
    for package in json.loads((directory / "packages.metadata").read_text())["packages"]:
        found.update({(package["name"], f"feature {name}"): None for name in package["features"]})
        found.update({(package["name"], f"default feature {name}"): None for name in package["features"].get("default", [])})
    return found


def breaks(old, new):
    paths = {path for path, _ in new}
    gone = {path for path, _ in old} - paths
    for path in sorted(gone):
        if path.rpartition("::")[0] not in gone:
            yield f"{path}: is gone"
    for (path, aspect), before in sorted(old.items()):
        if path in gone:
            continue
        if (path, aspect) not in new:
            yield f"{path}: lost {aspect}"
            continue
        now = new[path, aspect]
        if not (set(now) <= set(before) if aspect == "required items" else now == before):
            yield f"{path}: changed {aspect}\n    was {before}\n    is  {now}"


def describe(directory: Path, file: Path) -> None:
    # `raft::internal` and its like are not offered.
    offered = [[path, aspect, value] for (path, aspect), value in sorted(facts(directory).items()) if path.split("::")[1:2] != ["internal"]]
    file.write_bytes(lzma.compress(json.dumps(offered).encode()))


def load(file: Path) -> dict[tuple[str, str], object]:
    return {(path, aspect): value for path, aspect, value in json.loads(lzma.decompress(file.read_bytes()))}


def compare(old_file: Path, new_file: Path) -> None:
    old = load(old_file)
    if len(old) < 1000:
        sys.exit(f"api: only {len(old)} facts were found; has the format of rustdoc's JSON changed?")
    found = list(breaks(old, load(new_file)))
    print(*found, f"api: {len(found)} of {len(old)} facts no longer hold", sep="\n")
    sys.exit(1 if found else 0)


if len(sys.argv) != 4 or sys.argv[1] not in ("describe", "compare"):
    sys.exit(__doc__)
command = describe if sys.argv[1] == "describe" else compare
command(Path(sys.argv[2]), Path(sys.argv[3]))
