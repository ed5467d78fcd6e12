"""`help()` lists the fields that the hub's OpenAPI description has. ``UPDATE_GOLDEN=1`` regenerates its texts."""

from __future__ import annotations

import inspect
import json
import os
import pydoc
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import forge_hub
from forge_hub import CallOptions, JobOptions, Kinds, Runner, TaskOptions
from forge_hub.jobs import _options

Schema = dict[str, Any]

TEXTS = Path(forge_hub.__file__).parent / "help"
DESCRIPTION = Path(__file__).parents[2] / "interfaces/openapi.json"
SCHEMAS = json.loads(DESCRIPTION.read_text(encoding="utf-8"))["components"]["schemas"]
WIDTH = 100
KINDS = ("monte_carlo", "blas", "climate_pca", "cat_model", "ffmpeg")
#: The fields that a method fills from its own parameters, which its docstring describes.
PARAMETERS = {"monte_carlo": {"model"}, "climate_pca": {"members", "manifest"}}
TYPE_NAMES = {"integer": "int", "number": "float", "boolean": "bool", "string": "str", "object": "dict"}
#: A larger bound is only that of the integer's type.
BOUND_MAX = 2**50

KIND_ERRORS = """Raises
------
InvalidRequestError
    If the hub rejects a field or an input file. The message names each such field, and how to fix
    it. Nothing has run or been charged.
TypeError
    If a keyword is one of the `JobOptions`, which go to `Runner.options`.

If the job fails later, its `result` raises `JobFailedError`. A doubtful input causes a
`ForgeWarning` there, or an error with ``strict=True``.
"""
OPTION_ERRORS = """Raises
------
TypeError
    If an option is unknown. A method raises it too if one of the options does not apply to it.
InvalidRequestError
    If a value has the wrong form. One that is out of range is rejected when a job is submitted.
"""


def section(title: str, entries: str) -> str:
    return f"{title}\n{'-' * len(title)}\n{entries}\n"


def paragraph(text: str) -> str:
    return textwrap.fill(text, WIDTH, initial_indent="    ", subsequent_indent="    ", break_on_hyphens=False) + "\n"


def resolved(schema: Schema) -> Schema:
    return SCHEMAS[schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema


def alternatives(schema: Schema) -> list[Schema]:
    found = [resolved(each) for each in schema.get("anyOf") or schema.get("oneOf") or [schema]]
    return [each for each in found if each.get("type") != "null"]


def bounds(schema: Schema) -> str:
    if "exclusiveMinimum" in schema:
        return f"> {schema['exclusiveMinimum']:g}" + (f" and ≤ {schema['maximum']:g}" if "maximum" in schema else "")
    if "minimum" not in schema:
        return ""
    if schema.get("maximum", BOUND_MAX) >= BOUND_MAX:
        return f"≥ {schema['minimum']:,.15g}"
    return f"{schema['minimum']:,.15g} to {schema['maximum']:,.15g}"


def length(schema: Schema) -> str:
    shortest = schema.get("minItems", 0)
    longest = schema.get("maxItems")
    if longest is None:
        return ""
    if shortest == longest:
        return f"{longest} "
    return f"{shortest} to {longest:,} " if shortest else f"up to {longest:,} "


def type_name(schema: Schema) -> str:
    if alternatives(schema) != [schema]:
        return " or ".join(dict.fromkeys(map(type_name, alternatives(schema))))
    if "enum" in schema:
        return "{" + ", ".join(repr(value) for value in schema["enum"] if value is not None) + "}"
    if "blake3" in schema.get("pattern", ""):
        return "file"
    types = schema.get("type", "object")
    name = types if isinstance(types, str) else types[0]
    if name == "array":
        return f"list of {length(schema)}{type_name(resolved(schema['items']))}"
    return TYPE_NAMES[name] + (f" ({bounds(schema)})" if bounds(schema) else "")


def entries(parent: Schema, prefix: str = "") -> Iterator[str]:
    """Yield the entry of each field of an object, followed by those of its own fields."""
    for name, field in parent.get("properties", {}).items():
        field = resolved(field)
        if name in parent.get("required", ()):
            presence = "required"
        else:
            presence = f"default {field['x-default']!r}" if "x-default" in field else "optional"
        description = re.sub(r" Default: `.*`\.$", "", field.get("description", ""))
        yield f"{prefix}{name} : {type_name(field)}, {presence}\n{paragraph(description)}"
        for inner in alternatives(field):
            is_variant = "title" in inner
            if "items" in inner:
                for item in alternatives(resolved(inner["items"])):
                    yield from entries(item, f"{prefix}{name}[].")
            elif not is_variant:
                yield from entries(inner, f"{prefix}{name}.")


def variant_sections(variants: Schema, title: str) -> Iterator[str]:
    """Yield the fields of each model or codec. Those that an earlier one has too are only named."""
    first_owners: dict[str, str] = {}
    for variant in sorted(alternatives(variants), key=lambda each: len(each.get("properties", ()))):
        shared: dict[str, list[str]] = {}
        own = []
        for entry in entries(variant):
            owner = first_owners.setdefault(entry, variant["title"])
            if owner == variant["title"]:
                own.append(entry)
            else:
                shared.setdefault(owner, []).append(entry.partition(" ")[0])
        references = [f"{', '.join(names)}\n{paragraph(f'As for ``{owner}``.')}" for owner, names in shared.items()]
        if references or own:
            yield section(title.format(variant["title"]), "".join(references + own))


def kind_text(kind: str) -> str:
    spec = SCHEMAS[kind.title().replace("_", "") + "Spec"]
    fields = {name: field for name, field in spec["properties"].items() if name not in PARAMETERS.get(kind, ())}
    variants = []
    if kind == "monte_carlo":
        variants = list(variant_sections(fields.pop("params"), "Parameters of the model ``{}``"))
    elif kind == "ffmpeg":
        variants = list(variant_sections(fields["video"]["properties"]["args"], "Fields of ``video.args`` for ``{}``"))
    listed = "".join(dict.fromkeys(entries(spec | {"properties": fields})))
    return "".join([section("Fields", listed), *variants, KIND_ERRORS])


def accepted_by_hub(option: str) -> str:
    """Return the default and the range of the request's field that an option sets, as sentences."""
    if option not in _options.OPTIONS:
        return ""
    field = SCHEMAS["PythonJobRequest"]
    for name in _options._FIELDS[option][0].split("."):
        field = resolved(field["properties"][name])
    sentences = [f"Default: {field['x-default']!r}."] if field.get("x-default") not in (None, [], {}) else []
    if "maximum" in field and field["maximum"] < BOUND_MAX:
        sentences.append(f"Range: {bounds(field)}.")
    return " ".join(sentences)


def option_entries(group: type) -> Iterator[str]:
    """Yield the entries in the docstring of a group of options, each with what the hub accepts."""
    attributes = inspect.cleandoc(group.__doc__ or "").partition("----------\n")[2]
    for heading, body in re.findall(r"(?m)^(\S.*)\n?((?: .*\n?)*)", attributes):
        names = heading.partition(" : ")[0].split(", ")
        text = " ".join([*body.split(), *dict.fromkeys(map(accepted_by_hub, names))]).strip()
        yield f"{heading}\n{paragraph(text) if text else ''}"


def options_text() -> str:
    groups = {"every job": JobOptions, "programs and functions": TaskOptions, "functions": CallOptions}
    sections = [section(f"Options of {users}", "".join(option_entries(group))) for users, group in groups.items()]
    return "".join([*sections, OPTION_ERRORS])


@pytest.mark.parametrize("method", [*KINDS, "options"])
def test_text_matches_the_description(method: str) -> None:
    text = options_text() if method == "options" else kind_text(method)
    file = TEXTS / f"{method}.txt"
    if "UPDATE_GOLDEN" in os.environ:
        file.write_text(text, encoding="utf-8")
    assert file.read_text(encoding="utf-8") == text, "rerun with UPDATE_GOLDEN=1 and review the diff"


def test_help_has_units_shapes_defaults_and_errors() -> None:
    shown = pydoc.render_doc(Kinds.monte_carlo, renderer=pydoc.plaintext)
    for expected in ("Unit: years.", "weights : list of 1 to 512 float", "bool, default False", "InvalidRequestError"):
        assert expected in shown


def test_help_lists_every_option() -> None:
    headings = re.findall(r"(?m)^(\w+(?:, \w+)*) : ", Runner.options.__doc__ or "")
    assert {name for heading in headings for name in heading.split(", ")} == CallOptions.__optional_keys__
