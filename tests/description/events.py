"""Checks events against the published JSON Schema, and keeps the example of each type.

    events.py check FILE…      validates every event in these files, and the examples
    events.py examples FILE…   takes an example from these files for each type that lacks a valid one

A FILE is an export in JSON, a trace from `simulate --trace`, or what the tests of the rules have appended to the file
that EVENTS_FILE names. Earlier files are preferred, so list those of a real hub first.
"""

import json
import sys
from pathlib import Path

from jsonschema import Draft202012Validator

INTERFACES = Path(__file__).resolve().parents[2] / "hub/interfaces"
EXAMPLES = INTERFACES / "event-examples.ndjson"
SCHEMA = json.loads((INTERFACES / "events.schema.json").read_text())
TYPES = SCHEMA["$defs"]["LogEntry"]["discriminator"]["mapping"]
# Validating against the whole union tries every type in turn, which is too slow for a long log.
VALIDATORS = {name: Draft202012Validator(SCHEMA | {"$ref": reference}) for name, reference in TYPES.items()}


def events(file):
    for line in Path(file).read_text().splitlines():
        text = line if line.startswith("{") else line.partition(" -- json ")[2]
        if text and not (event := json.loads(text)).get("end"):
            yield event


def faults(event):
    """Lists what is wrong with an event. That includes fields which the schema allows, but does not declare."""
    found = [f"{error.json_path}: {error.message}" for error in VALIDATORS[event["type"]].iter_errors(event)]
    _, own = SCHEMA["$defs"][TYPES[event["type"]].rpartition("/")[2]]["allOf"]
    undeclared = event.keys() - own["properties"] - SCHEMA["$defs"]["EventEnvelope"]["properties"].keys()
    undeclared |= event["data"].keys() - own["properties"]["data"]["properties"].keys()
    return found + [f"{field} is not declared" for field in undeclared]


def check(files):
    Draft202012Validator.check_schema(SCHEMA)
    whole = Draft202012Validator(SCHEMA)
    examples = list(events(EXAMPLES))
    assert [example["type"] for example in examples] == sorted(TYPES), "each type needs one example"
    for example in examples:
        whole.validate(example)
        assert not whole.is_valid(example | {"data": {}}), f"the schema of {example['type']} accepts anything"
    for file in [EXAMPLES, *files]:
        checked = list(events(file))
        assert checked, f"{file} has no events"
        for event in checked:
            assert not faults(event), f"{file}: {event}: {faults(event)}"
        print(f"{Path(file).name}: {len(checked)} valid events of {len({event['type'] for event in checked})} types")


def update_examples(files):
    examples = {}
    for file in [EXAMPLES, *files]:
        for event in events(file):
            is_wanted = event["type"] in TYPES and event["type"] not in examples and len(json.dumps(event)) < 4000
            if is_wanted and not faults(event):
                examples[event["type"]] = event
    EXAMPLES.write_text("".join(json.dumps(examples[name], separators=(",", ":")) + "\n" for name in sorted(examples)))
    if missing := TYPES.keys() - examples.keys():
        sys.exit(f"no example of {', '.join(sorted(missing))}")


if __name__ == "__main__":
    {"check": check, "examples": update_examples}[sys.argv[1]](sys.argv[2:])
