"""Private files, which are uploaded only if named. The CLI has the same rule; `test_private.py` compares them."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import re
from collections.abc import Collection, Iterable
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
#: The extensions, and the words between `-`, `_` and `.`, with which a name suggests a secret.
SECRET_EXTENSIONS = ("env", "jks", "kdbx", "key", "keytab", "p12", "pem", "pfx", "ppk", "tfstate", "tfvars")
SECRET_WORDS = ("accesskey", "apikey", "credential", "kagglejson", "kubeconfig", "password", "rootkey", "secret")
#: The files that mark a virtual environment, a conda environment and a tool's cache.
CACHE_MARKERS = ("pyvenv.cfg", "conda-meta", "CACHEDIR.TAG")
#: Two of the reasons why an entry is not sent.
GENERATED = "environment or cache"
SUSPICIOUS = "may hold a secret"
IGNORE_FILE = ".forgeignore"
GIT_IGNORE_FILE = ".gitignore"
#: How many paths a message names.
NAMED_MAX = 5

#: The folder to which the data files of git-annex and DataLad link.
_ANNEX = "/.git/annex/objects/"
_ENDINGS = tuple(f"/{name}" for name in CREDENTIALS)
#: The parts of a name that HFS+ or NTFS disregards.
_DISREGARDED = re.compile("[\u200c-\u200f\u202a-\u202e\u206a-\u206f\ufeff]|:.*")
#: The marker of a private key, followed by its base64 digits.
_KEY = re.compile(rb"(?s)(PRIVATE KEY(-| BLOCK-| )----|PuTTY-User-Key-File-|AGE-SECRET-KEY-1).{0,256}[A-Za-z0-9+/]{40}")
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


def is_generated(folder: Path) -> bool:
    """Return whether a folder is an environment or a cache."""
    return folder.name == "__pycache__" or any(os.path.exists(folder / name) for name in CACHE_MARKERS)


def suggests_secret(name: str) -> bool:
    """Return whether the name of a file or folder suggests that it holds a secret."""
    name = name.lower()
    if name.endswith((".example", ".sample", ".template")):
        return False
    words = re.split(r"[-_.]", name)
    phrases = (*words, *map("".join, itertools.pairwise(words)))
    return (
        any(extension in SECRET_EXTENSIONS for extension in name.split(".")[1:])
        or any(phrase.rstrip("s") in SECRET_WORDS for phrase in phrases)
        or bool(re.search(r"(^|[-_.])(token(\.[^.]*)?|key(\.txt)?)$", name))
    )


def holds_private_key(path: Path) -> bool:
    """Return whether a path leads to a readable file that has a private key in its first 64 KiB."""
    if os.path.isfile(path):
        with contextlib.suppress(OSError), open(path, "rb", buffering=0) as file:
            return bool(_KEY.search(file.read(64 << 10)))
    return False


def refuse_secrets(paths: Collection[str]) -> None:
    """Raise `InvalidRequestError` if there are any of these files, which may hold secrets."""
    if paths:
        fixes = ["list each such file in a `.forgeignore`: as `NAME` to leave it out, or as `!NAME` to send it"]
        fixes.append("to send such a file just this once, name it as an input")
        raise InvalidRequestError(f"these files may hold secrets: {quote(paths)}", "invalid_request", fixes)


def quote(paths: Iterable[str], count_max: int = NAMED_MAX) -> str:
    """Name the first few of some paths."""
    names = [f"`{path}`" for path in sorted(paths)]
    return ", ".join(names[:count_max]) + (f" and {len(names) - count_max} more" if len(names) > count_max else "")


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
        self._is_behind_link = functools.cache(_is_behind_link)

    def check(self, path: Path, root: Path) -> str | None:
        """Return why an entry of the folder `root` is not sent, if it is not."""
        reason = self.check_name(path)
        return (self._check_target(path, root) if reason in (None, SUSPICIOUS) else None) or reason

    def check_match(self, match: str, pattern: str) -> str | None:
        """Return why a pattern's match is not sent. Components that the pattern spells out count as named."""
        named = ("", *PurePath(pattern).parts)
        steps = (*reversed(Path(match).parents), Path(match))
        unnamed = (Path(os.path.abspath(step)) for step in steps if step.name not in named)
        reasons = {reason for step in unnamed if (reason := self.check(step, step.parent))}
        # A pattern such as `*.pem` asks for files with such names, but its author may have meant only certificates.
        if len(reasons) > 1 or (any(map(suggests_secret, named)) and not holds_private_key(Path(match))):
            reasons.discard(SUSPICIOUS)
        return min(reasons, default=None)

    def _check_target(self, path: Path, root: Path) -> str | None:
        is_linked = path.is_symlink() or self._is_behind_link(path.parent, root)
        if not (is_linked and os.path.exists(path)) or _ANNEX in (target := path.resolve()).as_posix():
            return None
        root = root.resolve()
        is_doubtful = False
        for step in (step for step in (target, *target.parents) if not root.is_relative_to(step)):
            reason = self.check_name(step)
            # The user may have made a link to an ignored file elsewhere in order to send just that one.
            if reason == SUSPICIOUS or (reason == IGNORE_FILE and not step.is_relative_to(root)):
                is_doubtful = True
            elif reason not in (None, GENERATED):
                return reason
        rules = (self._rule_for(step, IGNORE_FILE) for step in (path, *filter(Path.is_symlink, path.parents)))
        return SUSPICIOUS if is_doubtful and not any(rule and rule.is_negated for rule in rules) else None

    def check_name(self, path: Path) -> str | None:
        """Return why a path is left out, if it is."""
        if reason := well_known(path):
            return reason
        if rule := self._rule_for(path, IGNORE_FILE):
            return None if rule.is_negated else IGNORE_FILE
        if os.path.isdir(path) and is_generated(path):
            return GENERATED
        # The contents behind a link are judged with its target, unless the link stands for a file of git-annex.
        has_contents = not os.path.islink(path) or _ANNEX in os.path.realpath(path)
        if suggests_secret(path.name) or (has_contents and holds_private_key(path)):
            return SUSPICIOUS
        if self._repository and (rule := self._rule_for(path, GIT_IGNORE_FILE)) and not rule.is_negated:
            return GIT_IGNORE_FILE
        return None

    def _rule_for(self, path: Path, file: str) -> _Rule | None:
        if not (rules := self._rules_in(path.parent, file)):
            return None
        text = path.as_posix() + ("/" if os.path.isdir(path) else "")
        for start, rule in rules:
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


def _is_behind_link(folder: Path, root: Path) -> bool:
    return any(step.is_symlink() for step in (folder, *folder.parents) if not root.is_relative_to(step))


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
