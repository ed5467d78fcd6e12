"""Private files, which are uploaded only if named. The CLI has the same rule; `test_private.py` compares them."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path, PurePath
from typing import NamedTuple

from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern

from ..errors import InvalidRequestError

#: A redundant `/` or `.`, or a set that is not closed or not ASCII. It would not match what the user meant to keep.
_UNSUPPORTED = re.compile(r"//|/\.(/|$)|(?<!\\)\[(?![^\[\x80-\U0010ffff]*\])")
VERSION_CONTROL = (".bzr", ".git", ".hg", ".jj", ".svn")
#: How the paths of credentials end. A final slash marks a folder.
CREDENTIALS = (
    *(".env", ".env.local", ".envrc", ".git-credentials", ".netrc", ".npmrc", ".pgpass", ".pypirc", ".s3cfg"),
    *("id_dsa", "id_ecdsa", "id_ed25519", "id_rsa"),
    *(".cache/huggingface/token", ".cargo/credentials.toml", ".docker/config.json"),
    *(".aws/", ".azure/", ".gnupg/", ".kube/", ".ssh/", ".config/gcloud/", ".config/gh/", ".config/rclone/"),
    *(".config/forge/", ".forge-dev/", ".local/share/forge/hub/"),
)
#: The files by which the data directory of a node, and that of an agent, is recognised.
DATA_DIRECTORIES = (("node.key", "node.toml"), ("agent.key", "agent.toml"))
IGNORE_FILE = ".forgeignore"
GIT_IGNORE_FILE = ".gitignore"
#: How many paths a message names.
NAMED_MAX = 5

#: The folder to which the data files of git-annex and DataLad link.
_ANNEX = "/.git/annex/objects/"
_ENDINGS = tuple(f"/{name}" for name in CREDENTIALS)
#: The parts of a name that HFS+ or NTFS disregards.
_DISREGARDED = re.compile("[\u200c-\u200f\u202a-\u202e\u206a-\u206f\ufeff]|:.*")
_SPELLINGS = {*VERSION_CONTROL, *(f"{name[1:]}~1" for name in VERSION_CONTROL)}


def is_version_control(name: str) -> bool:
    """Return whether some file system would take a name for that of a version-control folder."""
    return _DISREGARDED.sub("", name).lower().rstrip(". ") in _SPELLINGS


def well_known(path: Path, is_folder: bool = False) -> str | None:
    """Return why an absolute path is private, whatever a `.forgeignore` says. With `is_folder`, it need not exist."""
    if is_version_control(path.name):
        return "version control"
    is_folder = is_folder or os.path.isdir(path)
    is_listed = (path.as_posix().lower() + "/" * is_folder).endswith(_ENDINGS)
    is_data = is_folder and any(all(os.path.exists(path / name) for name in names) for names in DATA_DIRECTORIES)
    return "credentials" if is_listed or is_data else None


class InputFilter:
    """Decides what folders and wildcards leave out. Paths are absolute.

    The files of a `project` travel without having been named, so its `.gitignore` files apply too.
    """

    def __init__(self, project: Path | None = None) -> None:
        #: The outermost folder whose `.gitignore` applies. A repository in the home folder usually ignores everything.
        self._repository = project
        if project:
            for folder in (project, *project.parents):
                if os.path.exists(folder / ".git") and str(folder) != os.path.expanduser("~"):
                    self._repository = folder
                    break
        #: The repository's unversioned ignore file, which is weaker than any `.gitignore`.
        self.exclude_file = _exclude_file(self._repository) if self._repository else None
        #: The rules by folder and ignore file, strongest first, each with the length of its folder's path.
        self._rules: dict[tuple[Path, str], list[tuple[int, _Rule]]] = {}

    def admits(self, path: Path, root: Path) -> bool:
        """Return whether an entry is uploaded with the folder `root`, which the user has named."""
        return not self.check(path, root)

    def check(self, path: Path, root: Path) -> str | None:
        """Return why an entry of the folder `root` is left out, if it is."""
        return self.check_name(path) or self._check_target(path, root)

    def admits_match(self, match: str, pattern: str) -> bool:
        """Return whether a pattern's match is uploaded. Components that the pattern spells out count as named."""
        named = ("", *PurePath(pattern).parts)
        steps = (*reversed(Path(match).parents), Path(match))
        unnamed = (Path(os.path.abspath(step)) for step in steps if step.name not in named)
        return all(self.admits(step, step.parent) for step in unnamed)

    def _check_target(self, path: Path, root: Path) -> str | None:
        if not (path.is_symlink() and os.path.exists(path)) or _ANNEX in (target := path.resolve()).as_posix():
            return None
        root = root.resolve()
        steps = (step for step in (target, *target.parents) if not root.is_relative_to(step))
        reasons = (self.check_name(step) if step.is_relative_to(root) else well_known(step) for step in steps)
        return next(filter(None, reasons), None)

    def check_name(self, path: Path, default: str | None = None) -> str | None:
        """Return why a path is left out, if it is. Only a `.forgeignore` can override the `default` reason."""
        if reason := well_known(path):
            return reason
        if rule := self._rule_for(path, IGNORE_FILE):
            return None if rule.is_negated else IGNORE_FILE
        if self._repository and (rule := self._rule_for(path, GIT_IGNORE_FILE)) and not rule.is_negated:
            return default or GIT_IGNORE_FILE
        return default

    def _rule_for(self, path: Path, file: str) -> _Rule | None:
        text = path.as_posix() + ("/" if os.path.isdir(path) else "")
        for start, rule in self._rules_in(path.parent, file):
            if rule.regex.search(text[start:]):
                return rule
        return None

    def _rules_in(self, folder: Path, file: str) -> list[tuple[int, _Rule]]:
        if (folder, file) not in self._rules:
            start = len(folder.as_posix().rstrip("/")) + 1
            own = [(start, rule) for rule in reversed(_read_rules(folder / file))]
            if file == GIT_IGNORE_FILE and folder == self._repository and self.exclude_file:
                own += [(start, rule) for rule in reversed(_read_rules(self.exclude_file))]
            is_outermost = not folder.name or (file == GIT_IGNORE_FILE and folder == self._repository)
            self._rules[folder, file] = own + ([] if is_outermost else self._rules_in(folder.parent, file))
        return self._rules[folder, file]


class _Rule(NamedTuple):
    """A line of an ignore file. It matches relative paths, in which that of a folder ends with a slash."""

    regex: re.Pattern[str]
    is_negated: bool


def _parse(line: str) -> _Rule | None:
    # In Git, `./data` matches nothing. Here, that would upload what the user meant to keep.
    line = re.sub(r"^(!?)\./", r"\1/", line)
    # The library also matches everything below a match, but an ignored folder is sent if the user names it. So the
    # match has to reach the end of the path, for which `folder/**` has to spell out the last name.
    regex, is_ignored = GitIgnoreSpecPattern.pattern_to_regex(re.sub(r"/\*\*(/?)\s*$", r"/**/*\1", line))
    return _Rule(re.compile(rf"{regex}\Z", re.DOTALL), not is_ignored) if regex else None


def _exclude_file(repository: Path) -> Path:
    """Return the path of `info/exclude`, also for a submodule or a worktree. Source: gitrepository-layout(5)."""
    folder = repository / ".git"
    with contextlib.suppress(OSError):
        folder = repository / os.fsdecode(folder.read_bytes()).removeprefix("gitdir:").strip()
        folder /= os.fsdecode((folder / "commondir").read_bytes()).strip()
    return folder / "info/exclude"


def _read_rules(file: Path) -> list[_Rule]:
    try:
        text = file.read_text(encoding="utf-8-sig") if os.path.exists(file) else ""
    except (OSError, UnicodeError) as error:
        raise InvalidRequestError(f"cannot read {file}: {error}", "invalid_request") from error
    rules = []
    for line in text.splitlines():
        try:
            if file.name == IGNORE_FILE and not line.startswith("#") and _UNSUPPORTED.search(line.rstrip()):
                raise ValueError(line)
            if rule := _parse(line):
                rules.append(rule)
        except (ValueError, re.error) as error:
            # Git skips an invalid line in its own files.
            if file.name == IGNORE_FILE:
                raise InvalidRequestError(f"cannot read {file}: invalid pattern `{line}`", "invalid_request") from error
    return rules
