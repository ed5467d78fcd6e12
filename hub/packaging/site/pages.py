"""MkDocs hooks that add the navigation, the generated references, and the repository's files that the manual links to."""

import json
import os
import re
import subprocess
from pathlib import Path

from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, InclusionLevel

ROOT = Path(__file__).resolve().parents[3]
MANUAL = ROOT / "hub/docs"
LINK = re.compile(r"\[(?P<text>[^\]]*)\]\((?!\w+:)(?P<path>[^)#]+)(?P<anchor>#[^)]*)?\)")
#: Where the manual's first page turns into a table of contents, which the site has as its navigation instead.
CONTENTS = "## Running jobs"
#: Keeps a page out of the search, where source files would crowd out the manual.
UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"
#: The weight of a page in the search, by the first prefix that its path has. Other pages have 1.
SEARCH_BOOSTS = {
    "guides/": 2,
    "tutorials/": 1.5,
    "install.md": 1.5,
    "reference/commands/": 0.7,
    "reference/errors.md": 0.7,
    "reference/python.md": 0.7,
    "reference/operations/": 0.3,
    "architecture.md": 0.5,
    "contributing.md": 0.5,
    "changelog.md": 0.3,
}

#: The file in the repository that each copied page shows.
sources: dict[str, Path] = {}


def on_files(files, config):
    commands = {f"reference/commands/{name}.md": command_help([name]) for name in subcommands(help_of([]))}
    operations = rest_pages(json.loads((ROOT / "hub/interfaces/openapi.json").read_text()))
    generated = commands | operations | {"reference/python.md": "# Python API\n\n::: forge_hub\n"}
    for path, text in generated.items():
        files.append(File.generated(config, path, content=text))
    files.append(File.generated(config, "style.css", abs_src_path=str(Path(__file__).with_name("style.css"))))

    sources.clear()
    for page in MANUAL.rglob("*.md"):
        for link in LINK.finditer(page.read_text()):
            target = (page.parent / link["path"]).resolve()
            if target.is_file() and not target.is_relative_to(MANUAL):
                sources[source_page(target)] = target
    for path, source in sources.items():
        files.append(File.generated(config, path, content=source_text(source), inclusion=InclusionLevel.NOT_IN_NAV))

    sections = navigation()
    sections["Reference"] += [{"CLI options": sorted(commands)}, {"REST operations": [*operations]}]
    sections["Reference"].append("reference/python.md")
    config.nav = [{title: pages} for title, pages in sections.items()]
    return files


def on_page_markdown(markdown, page, **_):
    """Redirect links that leave the manual to the copies of their files, or remove them if there is none."""
    uri = page.file.src_uri
    origin = sources.get(uri, MANUAL / uri)
    if origin.suffix not in (".md", ".ipynb") or not origin.exists():
        return markdown

    if uri == "README.md":
        markdown = markdown.partition(CONTENTS)[0]

    def redirect(link):
        target = (origin.parent / link["path"]).resolve()
        if not target.exists():
            raise PluginError(f"{origin.relative_to(ROOT)} links to {link['path']}, which does not exist")
        if target.is_relative_to(MANUAL) and target.is_file():
            destination = target.relative_to(MANUAL)
        elif source_page(target) in sources:
            destination = source_page(target)
        else:
            return link["text"]
        return f"[{link['text']}]({os.path.relpath(destination, Path(uri).parent)}{link['anchor'] or ''})"

    # A type such as `integer[][]` in a table would be taken for a reference to the Python API.
    return LINK.sub(redirect, markdown).replace("[][] |", r"\[]\[] |")


def on_page_content(html, page, **_):
    """Rank guides and tutorials above the references in the search."""
    uri = page.file.src_uri
    boost = next((boost for prefix, boost in SEARCH_BOOSTS.items() if uri.startswith(prefix)), 1)
    page.meta.setdefault("search", {"boost": boost})
    return html


def on_post_page(html, **_):
    """Let inline code wrap after a comma, but not within an option such as `--cpus`."""

    def protect(code):
        text = re.sub(r"(?<!\S)(?=\S*-)[^\s,]{2,30}(?!\S)", r'<span class="unbroken">\g<0></span>', code[0])
        return text.replace(",", ",<wbr>")

    # In a code block, an empty span precedes the code.
    return re.sub(r"(?<=<code>)(?<!</span><code>)[^<]+(?=</code>)", protect, html)


def on_post_build(config):
    site = Path(config.site_dir)
    # The theme's search worker has no setting for how it matches words, so search.js is added to it.
    [worker] = site.glob("assets/javascripts/workers/search.*.min.js")
    worker.write_bytes(Path(__file__).with_name("search.js").read_bytes() + worker.read_bytes())
    write_llms_txt(site)


def write_llms_txt(site):
    """Publish each page as Markdown too, and list the pages in llms.txt, as https://llmstxt.org describes."""
    for page in MANUAL.rglob("*.md"):
        copy = site / page.relative_to(MANUAL)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(re.sub(r"(?m)^ *<!--.*-->\n", "", page.read_text()))

    index = (MANUAL / "README.md").read_text()
    title, summary, *_ = index.split("\n\n")
    lines = [title, "", f"> {summary}", "", "## Overview", "", "- [Introduction](README.md)"]
    for line in index[index.index(CONTENTS) :].splitlines():
        if line.startswith("## "):
            lines += ["", line, ""]
        description = line.split(" | ")[1].removesuffix(" |") if line.startswith("| [") else None
        for link in LINK.finditer(line):
            if not link["path"].startswith(".."):
                lines.append(f"- [{link['text']}]({link['path']})" + (f": {description}" if description else ""))
    (site / "llms.txt").write_text("\n".join(lines) + "\n")


def navigation():
    """Return the pages under each heading of the manual's index. A page belongs to the first section that lists it."""
    pages = ["README.md", "install.md", "release-notes.md"]
    sections = {"Home": pages}
    title = "Home"
    listed = set(pages)
    index = (MANUAL / "README.md").read_text()
    for line in index[index.index(CONTENTS) :].splitlines():
        if line.startswith("## "):
            title = line.removeprefix("## ")
            pages = sections[title] = []
        elif group := re.fullmatch(r"\| (.+) \| \|", line):  # A table with a single heading is a group of pages.
            pages = []
            sections[title].append({group[1]: pages})
        for link in LINK.finditer(line):
            if link["path"] not in listed and not link["path"].startswith(".."):
                listed.add(link["path"])
                pages.append(link["path"])
    return sections


def source_page(file):
    return f"source/{file.relative_to(ROOT).as_posix().replace('.', '-')}.md"


def source_text(file):
    if file.suffix == ".md":
        # Markdown does not recognise a code block that has rustdoc's attributes.
        return UNSEARCHED + re.sub(r"(?m)^```rust,.*", "```rust", file.read_text())
    if file.suffix == ".ipynb":
        return UNSEARCHED + "\n\n".join(map(cell_text, json.loads(file.read_text())["cells"]))
    return f"{UNSEARCHED}# {file.relative_to(ROOT)}\n\n``````{file.suffix[1:]}\n{file.read_text()}\n``````\n"


def cell_text(cell):
    """Return a cell of a notebook and its outputs, in Markdown."""
    source = "".join(cell["source"])
    if cell["cell_type"] == "markdown":
        return source
    blocks = [f"```python\n{source}\n```"]
    for output in cell["outputs"]:
        formats = output.get("data", {})
        if "image/png" in formats:
            blocks.append(f"![The cell's plot](data:image/png;base64,{formats['image/png'].strip()})")
        elif lines := formats.get("text/plain", output.get("text")):
            blocks.append(f"```text\n{''.join(lines)}\n```")
    return "\n\n".join(blocks)


def help_of(words):
    # The help shows the values of the variables that options default to, which must not be published.
    environment = {"COLUMNS": "100"}
    return subprocess.check_output([os.environ["FORGE"], *words, "--help"], env=environment, text=True)


def subcommands(text):
    """Return the commands that a help text lists."""
    if "COMMAND" not in text.partition("Usage:")[2].partition("\n\n")[0]:
        return []
    lists = re.findall(r"(?m)^(?!Examples|Arguments|.*[Oo]ptions)\w.*:\n((?:  .*\n)+)", text)
    return [name for name in re.findall(r"(?m)^  ([a-z][a-z-]*)  ", "".join(lists)) if name != "help"]


def command_help(words):
    """Return the help of a command and of its subcommands, in Markdown."""
    text = help_of(words)
    summary, _, usage = text.partition("\n\n")
    page = f"{'#' * len(words)} forge {' '.join(words)}\n\n{escaped(summary)}\n\n```text\n{usage}```\n\n"
    return page + "".join(command_help([*words, name]) for name in subcommands(text))


def escaped(text):
    """Return text as a single line that fits into a table."""
    return " ".join(text.split()).replace("|", "&#124;")


def rest_pages(description):
    """Return a page for each tag of the OpenAPI description, and one for its schemas."""
    pages = {}
    for path, methods in description["paths"].items():
        for method, operation in methods.items():
            if operation["x-stability"] == "internal":
                continue
            tag = operation["tags"][0]
            page = f"reference/operations/{tag}.md"
            pages.setdefault(page, f"# {tag.capitalize()}\n\n")
            pages[page] += f"## {method.upper()} {path}\n\n{operation_text(operation)}"
    schemas = "# Schemas\n\n"
    for name, schema in description["components"]["schemas"].items():
        schemas += f"## {name}\n\n{schema.get('description', '')}\n\n"
        fields = [
            (field, field in schema.get("required", ()), value, value.get("description", ""))
            for field, value in schema.get("properties", {}).items()
        ]
        schemas += table("Field", fields) if fields else f"Type: {type_text(schema)}\n\n"
    return dict(sorted(pages.items())) | {"reference/operations/schemas.md": schemas}


def operation_text(operation):
    text = f"{operation.get('summary', '')}\n\n"
    text += f"{operation.get('description', '')}\n\n"
    parameters = [
        (each["name"], each.get("required"), each.get("schema", {}), each.get("description", ""))
        for each in operation.get("parameters", ())
        if "name" in each
    ]
    if parameters:
        text += table("Parameter", parameters)
    bodies = {"Request": operation.get("requestBody", {})}
    bodies |= {f"Response {status}": body for status, body in operation["responses"].items() if status.startswith("2")}
    for label, body in bodies.items():
        for media, content in body.get("content", {}).items():
            text += f"* {label}, `{media}`: {type_text(content.get('schema', {}))}\n"
    return text + "\n"


def table(heading, rows):
    text = f"| {heading} | Type | Description |\n|---|---|---|\n"
    for name, is_required, schema, meaning in rows:
        text += f"| `{name}` | {type_text(schema)}{', required' if is_required else ''} | {escaped(meaning)} |\n"
    return text + "\n"


def type_text(schema):
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](schemas.md#{name.lower()})"
    if "enum" in schema:
        return ", ".join(f"`{value}`" for value in schema["enum"])
    if "items" in schema:
        return f"list of {type_text(schema['items'] or {})}"
    for keyword, conjunction in (("oneOf", " or "), ("anyOf", " or "), ("allOf", " and ")):
        if keyword in schema:
            return conjunction.join(dict.fromkeys(map(type_text, schema[keyword])))
    names = schema.get("type", "any")
    return names if isinstance(names, str) else " or ".join(names)
