#!/bin/sh
""":"
# A bare Rocky 8 has platform-python alone; MetalK8s brings the Python of Salt.
for python in /usr/libexec/platform-python python3 /opt/saltstack/salt/bin/python3; do
    command -v "$python" >/dev/null 2>&1 && exec "$python" -I -B "$0" "$@"
done
echo "install: this host has no Python: dnf install python3, then run the same command again" >&2
exit 3
"""

# One file for every Python from 3.6, with the standard library only, since a bootstrap host has
# no more. The Salt master is asked and restarted through crictl, as MetalK8s's own scripts do.

import argparse
import contextlib
import fcntl
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from typing import Any, Dict, Iterator, List, NamedTuple, Optional, Sequence, Set, Tuple

DESCRIPTION = """\
Install metalk8s-expand into the Salt master of a MetalK8s bootstrap host, or upgrade it. The same
command adds the saltenv of a new MetalK8s. A second run changes nothing, and a run that was killed
is completed by the next.
"""
EPILOG = """\
exit codes: 0 success, or nothing to do; 1 a failure, run the same command again; 2 a wrong
argument; 3 this host, its MetalK8s or the archive does not meet the requirements, nothing was
changed; 5 a file was changed by another hand, nothing was changed; 7 a deadline expired; 9 the
restart would end work that runs now, nothing was changed
"""

# The container sees of its host /etc/salt and /var/cache/salt, and only the first is no cache.
BASE = "/etc/salt/metalk8s-expand"
RECORD = BASE + "/installed.json"
SAVED = BASE + "/saved"
INCOMING = BASE + "/.incoming"
# MetalK8s's backup has all of /etc/metalk8s, and nothing below /etc/salt. It fails on an empty
# directory there, and leaves out hidden names.
PILLAR, HIDDEN_PILLAR = "/etc/metalk8s/metalk8s-expand", "/etc/metalk8s/.metalk8s-expand"
# Operators and their programs know this path. It is a link, so both paths lead to one file.
PILLAR_LINK = BASE + "/pillar"
LINK_TARGET = "../../metalk8s/metalk8s-expand"
TOP, DECLARATION = "top.sls", "metalk8s_expand.sls"
# Directories of the archive. The guard precedes the declaration in pillar_roots, so that a mistake
# there cannot break the master's pillar. The placeholders let salt-api find the runner's functions.
PILLAR_GUARD = "salt/_utils/metalk8s_expand/pillar_guard"
API_RUNNERS = "api"
SALT, CONFIGURATIONS = "/etc/salt", "/etc/salt/master.d"
# Salt reads the coming configuration here before anything is changed.
PREVIEW = SALT + "/.metalk8s-expand-preview"
# Salt joins the lists of these files in the order of the names, so MetalK8s's directories, of
# 99-metalk8s-roots.conf, come first and are never lost.
CONFIGURATION = CONFIGURATIONS + "/zz-metalk8s-expand.conf"
# What an operator had added to that file. Salt reads it before that file, and after MetalK8s's.
SETTINGS = CONFIGURATIONS + "/zz-metalk8s-expand-settings.conf"
HEADER = "# metalk8s-expand's ./install writes this file. Run it again after an archive of MetalK8s"
LOCK = "/run/metalk8s-expand-install.lock"
BOOTSTRAP, MANIFEST = "/etc/metalk8s/bootstrap.yaml", "/etc/kubernetes/manifests/salt-master.yaml"
# The master's snapshots of etcd: docs/etcd.md.
DATA = "/var/cache/salt/metalk8s-expand"
KUBECONFIG = "/etc/kubernetes/admin.conf"
VERSION_LABEL = "metalk8s.scality.com/version"
SALTENV = re.compile(r"metalk8s-(\d+)\..*")
OLDEST_METALK8S, OLDEST_SALT, OLDEST_PYTHON = 134, (3006, 12), (3, 10)
# Before these, a minion can pass as another (CVE-2024-38822) and get its certificates.
FIXED_SALT = {3007: (3007, 4)}
CONTAINER = (
    "crictl", "ps", "--quiet", "--state", "Running",
    "--label", "io.kubernetes.pod.namespace=kube-system",
    "--label", "io.kubernetes.container.name=salt-master",
)  # fmt: skip
API_CONTAINER = (*CONTAINER[:-1], "io.kubernetes.container.name=salt-api")
# crictl ends with 1, and names the exit code of the command in the container.
KILLED, KILLED_TEXT = (-9, -15, 137, 143), re.compile(r"exit code 1(37|43)\b")
TREE = re.compile(r"\d[0-9A-Za-z.+-]*-[0-9a-f]{12}")

FAILED, WRONG_PLACE, CHANGED, DEADLINE, BUSY = 1, 3, 5, 7, 9
SHORT_S, START_S, ANSWER_S, SYNC_S, STATUS_S = 30, 60, 120, 600, 300
# The master may just have been restarted. Its minions connect again within a minute.
SYNC_ROUNDS = 3
# Number of looks at the master's processes before they refuse a restart.
LOOKS = 4


class InstallError(Exception):
    """What prevents the installation: its problems, and the exit code."""

    def __init__(self, code: int, *problems: str) -> None:
        super().__init__("; ".join(problems))
        self.code = code
        self.problems = problems


class Options(NamedTuple):
    """The arguments of the command."""

    check: bool
    overwrite: bool
    timeout_s: int


class Bundle(NamedTuple):
    """An archive as tar has laid it out: its directory, and the digest of each file by its name."""

    directory: str
    version: str
    name: str
    files: Dict[str, str]


class Master(NamedTuple):
    """What Salt's master says about itself, without the configuration file of this project."""

    file_roots: Dict[str, List[str]]
    name: str
    plugins: str
    version: str


class Record(NamedTuple):
    """What is installed. It outlives a run that was killed.

    ``files`` has the digests that this command has written, by path. ``restart`` is the container
    that has not read the configuration, ``minions`` says whether they have not been synced. Until
    they are, salt-api may not have been restarted either.
    """

    tree: str
    files: Dict[str, List[str]]
    restart: str
    minions: bool


class Work(NamedTuple):
    """What an installation changes. Empty where the host has it already.

    ``replaced`` are files that another hand has changed. ``settings`` is what an operator has added
    to one of them, the configuration file.
    """

    replaced: List[str]
    settings: bytes
    place: bool
    pillar: List[str]
    configuration: str
    restart: bool
    sync: bool
    minions: bool
    remove: List[str]
    adopt: bool


class Host:
    """This host: its files, below ``root`` in tests, and its programs."""

    def __init__(self, root: str) -> None:
        self._root = root.rstrip("/")

    @property
    def is_fake(self) -> bool:
        """Return whether a test has given another root."""
        return bool(self._root)

    def path(self, path: str) -> str:
        """Return where the path of the container and of the host is."""
        return self._root + path

    def read(self, path: str) -> Optional[bytes]:
        """Return the bytes of a file, or None if there is none."""
        try:
            with open(self.path(path), "rb") as file:
                return file.read()
        except (FileNotFoundError, NotADirectoryError):
            return None

    def text(self, path: str) -> Optional[str]:
        """Return the text of a file for a look at it, or None if there is none."""
        data = self.read(path)
        return None if data is None else data.decode("utf-8", "replace")

    def digest(self, path: str) -> str:
        """Return the SHA-256 of a file, empty if there is none."""
        data = self.read(path)
        return "" if data is None else hashlib.sha256(data).hexdigest()

    def names(self, path: str) -> List[str]:
        """Return the sorted names in a directory, none if there is no directory."""
        try:
            return sorted(os.listdir(self.path(path)))
        except (FileNotFoundError, NotADirectoryError):
            return []

    def namespace(self, pid: str) -> str:
        """Return the namespace of a process in which its ID counts, empty if there is none."""
        try:
            return os.readlink(self.path("/proc/%s/ns/pid" % pid))
        except OSError:
            return ""

    def write(self, path: str, data: bytes, mode: int = 0o644) -> None:
        """Replace a file at once: a reader sees the old one or the new one, after a crash too."""
        place = self.path(path)
        os.makedirs(os.path.dirname(place), mode=0o700, exist_ok=True)
        new = self.path(_unfinished(path))
        with open(new, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        os.chmod(new, mode)
        os.rename(new, place)
        _settle(os.path.dirname(place))

    def move(self, path: str, target: str) -> None:
        """Rename a file or a directory of the same file system."""
        os.makedirs(os.path.dirname(self.path(target)), mode=0o700, exist_ok=True)
        os.rename(self.path(path), self.path(target))
        _settle(os.path.dirname(self.path(path)))
        _settle(os.path.dirname(self.path(target)))

    def remove(self, path: str) -> None:
        """Remove a file, also one that a killed run has left unfinished."""
        for name in (_unfinished(path), path):
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                os.unlink(self.path(name))
                _settle(os.path.dirname(self.path(name)))

    def run(self, argv: Sequence[str], timeout_s: int) -> Tuple[int, str, str]:
        """Run a program; return its exit code, output and errors. Its input is empty."""
        try:
            process = subprocess.Popen(
                list(argv),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
            )
        except OSError as error:
            return 127, "", "%s: %s" % (argv[0], error)
        try:
            out, err = process.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired:
            process.kill()
            # A child of the program may hold the pipes open.
            out, err = b"", b""
            with contextlib.suppress(subprocess.TimeoutExpired):
                out, err = process.communicate(timeout=SHORT_S)
            err += b" (no answer within %d s)" % timeout_s
        return process.returncode, visible(out), visible(err).strip()


def main(argv: Sequence[str]) -> int:
    """Install, or uninstall; return the exit code."""
    parser = argparse.ArgumentParser(
        prog="install",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--check", action="store_true", help="show what would be done")
    parser.add_argument("--uninstall", action="store_true", help="remove what was installed")
    parser.add_argument(
        "--overwrite",
        action="store_true",
        help="replace files that were changed by another hand; copies go to " + SAVED,
    )
    parser.add_argument(
        "--timeout", type=int, default=300, metavar="S", help="seconds for a restart (300)"
    )
    parser.add_argument("--root", default="", help=argparse.SUPPRESS)
    arguments = parser.parse_args(list(argv))
    if arguments.timeout < 1:
        parser.error("--timeout: write a number of seconds, at least 1")
    host = Host(arguments.root)
    options = Options(arguments.check, arguments.overwrite, arguments.timeout)
    os.umask(0o077)
    try:
        with lock(host):
            if arguments.uninstall:
                return uninstall(host, options)
            return install(host, options)
    except InstallError as error:
        for problem in error.problems:
            say("install: " + problem, sys.stderr)
        return error.code
    except OSError as error:
        say("install: %s: correct this, then run the same command again" % error, sys.stderr)
        return FAILED
    except KeyboardInterrupt:
        say("install: interrupted: run the same command again to complete it", sys.stderr)
        return FAILED


def install(host: Host, options: Options) -> int:
    """Install the archive that this file is in, or complete or upgrade an installation."""
    bundle = read_bundle(os.path.dirname(os.path.abspath(__file__)))
    check_place(host)
    container = find_container(host)
    check_versions(host)
    record = read_record(host)
    master = ask_master(host)
    check_wheel(host, master, record)
    configuration = configuration_text(bundle, master)
    work = plan_install(host, options, bundle, master, record, configuration, container)
    if work.configuration:
        check_effect(host, bundle, master, work)
    if options.check or not any(work):
        show_work(bundle, work)
        return 0 if options.check else show_status(host, master)
    if work.restart:
        check_idle(host)
    return change(host, options, bundle, master, record, work, configuration)


def change(
    host: Host,
    options: Options,
    bundle: Bundle,
    master: Master,
    record: Record,
    work: Work,
    configuration: str,
) -> int:
    """Do the work. Nothing is refused from here on, so a refusal has changed nothing."""
    for path in work.replaced:
        save(host, path)
    record = widen(host, record, bundle, work, configuration)
    if work.place:
        place_tree(host, bundle)
    if work.configuration:
        record = configure(host, record, work)
    if work.pillar:
        place_pillar(host, master, test=False)
    if work.restart:
        record = restart(host, options, record)
    elif work.sync or record.minions:
        # A run that was killed may have restarted it at this moment.
        await_master(host, options, "")
    if work.sync:
        sync_master(host, bundle, master)
    if record.minions:
        restart_api(host, options)
        record = sync_minions(host, record, master)
    remove_files(host, record, work.remove)
    write_record(host, final_record(host, record, bundle, configuration))
    say(
        "metalk8s-expand %s is installed. Declare the nodes in %s/%s"
        % (bundle.version, PILLAR if host.names(PILLAR) else PILLAR_LINK, DECLARATION)
    )
    return show_status(host, master)


def uninstall(host: Host, options: Options) -> int:
    """Remove what the record lists. Files that were changed by another hand stay."""
    record = read_record(host)
    if not record.files:
        remove_directories(host)
        say("this command has installed no metalk8s-expand here: nothing to do")
        return 0
    check_place(host)
    container = find_container(host)
    master = ask_master(host)
    replaced = changed(host, record, [CONFIGURATION])
    if replaced and not options.overwrite:
        raise changed_error(replaced)
    is_synced = bool(synced(host, master))
    if is_synced:
        master_saltenv(master)
    has_restart = host.read(CONFIGURATION) is not None or record.restart == container
    if options.check:
        show_removal(host, record, has_restart)
        return 0
    if has_restart:
        check_idle(host)
    # Nothing is refused from here on, so a refusal has changed nothing.
    for path in replaced:
        save(host, path)
    if has_restart:
        record = unread(host, record)
        host.remove(CONFIGURATION)
        record = restart(host, options, record)
    else:
        await_master(host, options, "")
    if is_synced:
        sync_master(host, None, master)
    if record.minions:
        restart_api(host, options)
        record = sync_minions(host, record, master)
    remove_installed(host, record)
    return 0


def remove_installed(host: Host, record: Record) -> None:
    """Remove the files of the installation, and name those that are left."""
    left = changed(host, record, sorted(record.files))
    remove_files(host, record, sorted(record.files))
    declared = changed_pillar(host)
    if not declared:
        remove_pillar(host)
    host.remove(RECORD)
    remove_directories(host)
    say("metalk8s-expand is uninstalled")
    for path in left + declared:
        say("left: %s was changed by another hand" % path)
    if host.digest(SETTINGS):
        say("left: %s has the settings of an operator" % SETTINGS)
    for path in (BASE, DATA):
        if set(host.names(path)) - {os.path.basename(PILLAR_LINK)}:
            say("left: %s has files that this command has not written" % path)


# The archive and the place


def read_bundle(directory: str) -> Bundle:
    """Return the archive's content, each file compared with the archive's own checksums."""
    host = Host("")
    sums = host.text(directory + "/SHA256SUMS")
    version = host.text(directory + "/VERSION")
    if sums is None or version is None:
        raise InstallError(
            WRONG_PLACE,
            "%s has no SHA256SUMS and VERSION: run install where tar has laid out the whole archive"
            % directory,
        )
    files: Dict[str, str] = {}
    for line in sums.splitlines():
        digest, _, name = line.partition("  ")
        files[name] = digest
    wrong = [name for name in sorted(files) if host.digest(directory + "/" + name) != files[name]]
    if wrong:
        raise InstallError(
            WRONG_PLACE,
            "the archive in %s is damaged: %s: lay it out again with tar, and compare its SHA-256"
            % (directory, some(wrong)),
        )
    files["SHA256SUMS"] = host.digest(directory + "/SHA256SUMS")
    version = version.strip()
    # The content is part of the name: another content is another directory, also in one version.
    return Bundle(directory, version, "%s-%s" % (version, files["SHA256SUMS"][:12]), files)


def check_place(host: Host) -> None:
    """Refuse a host that is not a bootstrap host of MetalK8s, with all reasons."""
    problems = []
    if shutil.which("crictl") is None:
        problems.append("there is no program crictl, which MetalK8s installs on each node")
    for path in (BOOTSTRAP, MANIFEST):
        if host.read(path) is None:
            problems.append("there is no %s, which MetalK8s writes on its bootstrap host" % path)
    if problems:
        problems.append("nothing was changed: run ./install on the bootstrap host")
        raise InstallError(WRONG_PLACE, *problems)


def find_container(host: Host, code: int = WRONG_PLACE) -> str:
    """Return the ID of the running container of Salt's master. It may start at this moment."""
    deadline = time.monotonic() + (0.1 if host.is_fake else START_S)
    while True:
        failed, out, err = host.run(CONTAINER, SHORT_S)
        names = out.split()
        if not failed and len(names) == 1:
            return names[0]
        if time.monotonic() > deadline:
            raise InstallError(
                code,
                "expected one running container salt-master, found %d%s: see crictl ps --all"
                % (len(names), ": " + err if err else ""),
            )
        pause(host)


def check_versions(host: Host) -> None:
    """Refuse an older MetalK8s, Salt or Python, with all reasons."""
    problems = []
    match = re.search(
        r"%s: *['\"]?((\d+)\.[^'\"\s]*)" % re.escape(VERSION_LABEL), host.text(MANIFEST) or ""
    )
    if match and int(match.group(2)) < OLDEST_METALK8S:
        problems.append("MetalK8s %s: at least %d is necessary" % (match.group(1), OLDEST_METALK8S))
    report = ask(host, ["--versions-report"], ANSWER_S)
    for program, oldest in (("Salt", OLDEST_SALT), ("Python", OLDEST_PYTHON)):
        found = re.search(r"^\s*%s:\s*(\d+(?:\.\d+)*)" % program, report, re.MULTILINE)
        if not found:
            problems.append("salt-run --versions-report of the master names no %s" % program)
            continue
        version = tuple(map(int, found.group(1).split(".")))
        wanted = FIXED_SALT.get(version[0], oldest)
        if version < wanted:
            problems.append(
                "the master has %s %s: at least %s is necessary%s"
                % (program, found.group(1), ".".join(map(str, wanted)), reason_for(version))
            )
    if problems:
        problems.append("nothing was changed: upgrade MetalK8s first")
        raise InstallError(WRONG_PLACE, *problems)


def reason_for(version: Tuple[int, ...]) -> str:
    """Return why a Salt that could run the extension is refused, empty for other programs."""
    if version[0] not in (OLDEST_SALT[0], *FIXED_SALT):
        return ""
    return (
        ", since before it a minion can pass as another (CVE-2024-38822) and get its certificates"
    )


def check_wheel(host: Host, master: Master, record: Record) -> None:
    """Refuse a second installation beside the wheel in the master's image."""
    if record.files or synced(host, master):
        return
    # An unknown function is a text, and no failure, to some versions of Salt.
    if isinstance(answer(host, ["metalk8s_expand.trees"]), dict):
        raise InstallError(
            WRONG_PLACE,
            "the master has metalk8s_expand already, without %s: remove the wheel from its image "
            "(pip uninstall metalk8s-expand), or the synced files from its saltenv" % RECORD,
        )


def changed_files(
    host: Host, options: Options, record: Record, bundle: Bundle, configuration: str
) -> List[str]:
    """Return what another hand has written where files are replaced. Only --overwrite allows it."""
    wrong = []
    for path, wanted in sorted(wanted_files(bundle, configuration).items()):
        digest = host.digest(path)
        if digest and digest != wanted and digest not in record.files.get(path, ()):
            wrong.append(path)
    if wrong and not options.overwrite:
        raise changed_error(wrong)
    return wrong


def changed_error(wrong: Sequence[str]) -> InstallError:
    """Return the refusal of files that another hand has written."""
    return InstallError(
        CHANGED,
        "changed by another hand: %s" % some(wrong),
        "nothing was changed: move them away, or repeat the command with --overwrite, which "
        "keeps copies in %s" % SAVED,
    )


def save(host: Host, path: str) -> None:
    """Keep a copy of a file that is replaced, beside all earlier copies."""
    data = host.read(path)
    if data is None:
        return
    copy = free_name(host, path, data)
    say("keeping %s as %s" % (path, copy))
    host.write(copy, data, 0o600)


def free_name(host: Host, path: str, data: Optional[bytes] = None) -> str:
    """Return a path for a copy: a free one, or that of the same copy of a killed run."""
    name = "%s/%s" % (SAVED, path.strip("/").replace("/", "+"))
    copy, number = name, 1
    while os.path.lexists(host.path(copy)) and (data is None or host.read(copy) != data):
        number += 1
        copy = "%s.%d" % (name, number)
    return copy


def other_settings(host: Host, master: Master) -> bytes:
    """Return what an operator has added to this command's configuration file.

    Directories of this project are left out. The bytes stay as they are, in any encoding.
    """
    keys = keys_of(host, CONFIGURATION)
    with preview(host, {}) as place:
        pillar_roots = directories(configured(host, "pillar_roots", place))
    for option, others in (("file_roots", master.file_roots), ("pillar_roots", pillar_roots)):
        keys.pop(option, None)
        lines = []
        for name, paths in sorted(directories(configured(host, option)).items()):
            added = [
                path
                for path in paths
                if path not in others.get(name, [])
                and not path.startswith((BASE + "/", PILLAR, "/srv/scality/"))
            ]
            lines += _yaml_list(name, *added) if added else []
        if lines:
            keys[option] = "\n".join([option + ":", *lines]) + "\n"
    keys.pop("runner_dirs", None)
    added = added_runner_dirs(host)
    if added:
        keys["runner_dirs"] = "runner_dirs: %s\n" % json.dumps(added)
    kept = keys_of(host, SETTINGS)
    twice = [key for key in sorted(keys) if kept.get(key, keys[key]) != keys[key]]
    if twice:
        raise InstallError(
            CHANGED,
            "%s and %s both have %s: move what is right to the first, nothing was changed"
            % (SETTINGS, CONFIGURATION, some(twice)),
        )
    return "".join({**kept, **keys}.values()).encode("latin-1") if keys else b""


def added_runner_dirs(host: Host) -> List[str]:
    """Return the runner directories that an operator has added to this command's file."""
    with preview(host, {}) as place:
        others = configured(host, "runner_dirs", place) or []
    return [
        path
        for path in configured(host, "runner_dirs") or []
        if path not in others and not path.startswith(BASE + "/")
    ]


def keys_of(host: Host, path: str) -> Dict[str, str]:
    """Return the lines of each key of a configuration file, with the comments above them.

    This host may have no parser of YAML. Each byte is one character here.
    """
    keys: Dict[str, str] = {}
    name, above = "", ""
    data = (host.read(path) or b"").replace(b"\xef\xbb\xbf", b"", 1)
    for line in (part + "\n" for part in data.decode("latin-1").rstrip("\n").split("\n")):
        key = re.match(r"(['\"]?)([^\s'\"#{}\[\]:,&*!|>%@`-][^'\"#]*?)\1\s*:(?:\s|$)", line)
        if key and key.group(2) not in keys:
            name = key.group(2)
            keys[name] = above + line
        elif line[0] == "#" or not line.strip():
            above += line
            continue
        elif name and line[0] in " -":
            keys[name] += above + line
        elif not line.startswith("---"):
            raise InstallError(
                CHANGED,
                "%s has settings in a form that this command cannot divide, at %s: move them to "
                "another file of %s, nothing was changed"
                % (path, visible(line.strip().encode("latin-1"))[:80], CONFIGURATIONS),
            )
        above = ""
    return keys


# The plan


def plan_install(
    host: Host,
    options: Options,
    bundle: Bundle,
    master: Master,
    record: Record,
    configuration: str,
    container: str,
) -> Work:
    """Compare the host with what the archive and MetalK8s's saltenvs need."""
    replaced = changed_files(host, options, record, bundle, configuration)
    place = any(
        host.digest(tree_path(bundle.name, name)) != digest for name, digest in bundle.files.items()
    )
    is_new = host.read(CONFIGURATION) != configuration.encode("utf-8")
    wanted = wanted_files(bundle, configuration)
    remove = [
        path
        for path in sorted(record.files)
        if path not in wanted and TREE.match(path[len(BASE) + 1 :]) and host.digest(path)
    ]
    return Work(
        replaced=replaced,
        settings=other_settings(host, master) if CONFIGURATION in replaced else b"",
        place=place,
        pillar=place_pillar(host, master, test=True),
        configuration=configuration if is_new else "",
        restart=is_new or record.restart == container,
        sync=is_new or bool(sync_problems(host, bundle, master)),
        minions=is_new or record.minions,
        remove=removable(host, record, remove),
        # A record that is lost, or of a run that was killed at its end.
        adopt=record != final_record(host, record, bundle, configuration),
    )


def wanted_files(bundle: Bundle, configuration: str) -> Dict[str, str]:
    """Return the digest of each file that an installation has, by path."""
    files = {tree_path(bundle.name, name): digest for name, digest in bundle.files.items()}
    files[CONFIGURATION] = text_digest(configuration)
    return files


def show_removal(host: Host, record: Record, has_restart: bool) -> None:
    """Print what an uninstallation would do."""
    paths = sorted(record.files)
    shown: List[str] = []
    for path in removable(host, record, paths):
        tree = TREE.match(path[len(BASE) + 1 :])
        line = "would remove %s" % (tree_path(tree.group(0), "") if tree else path)
        if line not in shown:
            shown.append(line)
    lines = shown + [
        "would leave %s: it was changed by another hand" % path
        for path in changed(host, record, paths) + changed_pillar(host)
    ]
    if not changed_pillar(host):
        lines.append("would remove %s" % (PILLAR if host.names(PILLAR) else PILLAR_LINK))
    if has_restart:
        lines.append("would restart the Salt master and salt-api")
    lines.append("would sync master and minions, so that they have MetalK8s's modules only")
    say("\n".join(lines))


def show_work(bundle: Bundle, work: Work) -> None:
    """Print what an installation would do."""
    lines = []
    lines += ["would replace %s, and keep a copy in %s" % (path, SAVED) for path in work.replaced]
    if work.place:
        lines.append("would write %s" % tree_path(bundle.name, ""))
    if work.settings:
        lines.append("would write %s, with the other settings of the replaced file" % SETTINGS)
    lines += ["would " + line for line in work.pillar]
    if work.configuration:
        lines.append("would write %s:" % CONFIGURATION)
        lines += ["    " + line for line in work.configuration.splitlines()]
    if work.restart:
        lines.append("would restart the Salt master")
    if work.sync:
        lines.append("would sync the master")
    if work.minions:
        lines.append("would restart salt-api")
        lines.append("would sync the minions")
    if work.remove:
        lines.append("would remove %d files of an earlier version" % len(work.remove))
    if work.adopt and not lines:
        lines.append("would write %s" % RECORD)
    if not lines:
        lines.append(
            "metalk8s-expand %s is installed as it must be: nothing to do" % bundle.version
        )
    say("\n".join(lines))


def configuration_text(bundle: Bundle, master: Master) -> str:
    """Return the master's configuration file, which adds the tree to MetalK8s's saltenvs."""
    environments = usable_saltenvs(master)
    if not environments:
        raise InstallError(
            WRONG_PLACE,
            "the master's file_roots have no saltenv metalk8s-%d or newer, only %s: nothing was "
            "changed" % (OLDEST_METALK8S, ", ".join(sorted(master.file_roots)) or "none"),
        )
    taken = [
        "%s of %s" % (directory, name)
        for name in sorted(master.file_roots)
        for directory in master.file_roots[name]
        if (directory + "/").startswith(BASE + "/")
    ]
    if taken:
        raise InstallError(
            CHANGED,
            "another file than %s names %s: remove it from the files in %s, nothing was changed"
            % (CONFIGURATION, some(taken), CONFIGURATIONS),
        )
    lines = [
        HEADER,
        "# was added. Salt adds these directories to those of the other files.",
        "file_roots:",
    ]
    for name in environments:
        lines += _yaml_list(name, tree_path(bundle.name, "salt"))
    guard = tree_path(bundle.name, PILLAR_GUARD)
    lines += ["pillar_roots:", *_yaml_list("base", guard, PILLAR, PILLAR_LINK)]
    lines += ["runner_dirs:", "  - %s" % json.dumps(tree_path(bundle.name, API_RUNNERS))]
    return "\n".join(lines) + "\n"


def usable_saltenvs(master: Master) -> List[str]:
    """Return the saltenvs of MetalK8s whose minions can load the extension, the newest last."""
    names = []
    for name in master.file_roots:
        match = SALTENV.match(name)
        if match and int(match.group(1)) >= OLDEST_METALK8S:
            names.append(name)
    return sorted(names, key=lambda name: [int(part) for part in re.findall(r"\d+", name)[1:]])


def top_text(master_id: str) -> str:
    """Return the pillar's top file: the master alone gets the declaration."""
    return "base:\n  %s:\n    - metalk8s_expand\n" % json.dumps(master_id)


DECLARATION_TEXT = (
    """\
# The nodes to add to this cluster. Every key, with its default:
# %s/<version>/pillar/metalk8s_expand.sls
metalk8s_expand:
  nodes: {}
"""
    % BASE
)


# A top file that this command has written, for any master.
TOP_TEXT = re.compile(r'base:\n  "[^"\n]*":\n    - metalk8s_expand\n')


def _yaml_list(name: str, *values: str) -> List[str]:
    # A JSON string is a YAML string.
    return ["  %s:" % json.dumps(name), *("    - %s" % json.dumps(value) for value in values)]


# The record


def read_record(host: Host) -> Record:
    """Return what is installed. A record that is not readable is refused."""
    text = host.text(RECORD)
    if text is None:
        return Record("", {}, "", False)
    try:
        data = json.loads(text)
        files = {
            str(path): list(map(str, digests))
            for path, digests in data["files"].items()
            # Earlier versions listed the declaration too. It is known by its text.
            if not str(path).startswith(PILLAR_LINK + "/")
        }
        return Record(str(data["tree"]), files, str(data["restart"]), bool(data["minions"]))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise InstallError(
            CHANGED, "%s is not as install writes it: %s: restore it" % (RECORD, error)
        ) from error


def write_record(host: Host, record: Record) -> None:
    """Store what is installed."""
    text = json.dumps(dict(record._asdict()), indent=1, sort_keys=True) + "\n"
    host.write(RECORD, text.encode("utf-8"), 0o600)


def widen(host: Host, record: Record, bundle: Bundle, work: Work, configuration: str) -> Record:
    """Record each file before it is written: a run that is killed leaves none that is unknown."""
    files = {path: list(digests) for path, digests in record.files.items()}
    for path, digest in wanted_files(bundle, configuration).items():
        if digest not in files.setdefault(path, []):
            files[path].append(digest)
    wider = record._replace(
        tree=bundle.name, files=files, minions=record.minions or bool(work.configuration)
    )
    write_record(host, wider)
    return wider


def unread(host: Host, record: Record) -> Record:
    """Record that the container has not read the configuration, nor the minions their modules."""
    pending = record._replace(restart=find_container(host, FAILED), minions=True)
    if pending != record:
        write_record(host, pending)
    return pending


def configure(host: Host, record: Record, work: Work) -> Record:
    """Write the master's configuration file, after what an operator had added to it."""
    pending = unread(host, record)
    if work.settings:
        say("writing %s, with the other settings of the replaced file" % SETTINGS)
        host.write(SETTINGS, work.settings, 0o600)
    say("writing %s" % CONFIGURATION)
    host.write(CONFIGURATION, work.configuration.encode("utf-8"))
    return pending


def final_record(host: Host, record: Record, bundle: Bundle, configuration: str) -> Record:
    """Return the record of a complete installation: its files, and others that are still there."""
    files = {}
    for path, digests in record.files.items():
        digest = host.digest(path)
        if digest:
            files[path] = [digest] if digest in digests else digests
    for path, digest in wanted_files(bundle, configuration).items():
        files[path] = [digest]
    return Record(tree=bundle.name, files=files, restart="", minions=False)


def removable(host: Host, record: Record, paths: Sequence[str]) -> List[str]:
    """Return those of the files that are as this command has written them."""
    return [path for path in paths if host.digest(path) in record.files.get(path, ())]


def changed(host: Host, record: Record, paths: Sequence[str]) -> List[str]:
    """Return those of the files that are there, and are not as this command has written them."""
    mine = removable(host, record, paths)
    return [path for path in paths if host.digest(path) and path not in mine]


# The files


def tree_path(tree: str, name: str) -> str:
    """Return the path of a file of the archive, for host and container."""
    return "/".join(part for part in (BASE, tree, name) if part)


def place_tree(host: Host, bundle: Bundle) -> None:
    """Copy the archive below /etc/salt, complete or not at all."""
    target = tree_path(bundle.name, "")
    say("writing %s" % target)
    incoming = host.path(INCOMING)
    shutil.rmtree(incoming, ignore_errors=True)
    if os.path.isdir(host.path(target)):
        # A part of it is missing. The directory is in use, so it is completed in place.
        for name in sorted(bundle.files):
            if host.digest(target + "/" + name) != bundle.files[name]:
                mode = 0o755 if name == "install" else 0o644
                host.write(target + "/" + name, _content(bundle, name), mode)
        return
    for name in sorted(bundle.files):
        mode = 0o755 if name == "install" else 0o644
        host.write("%s/%s" % (INCOMING, name), _content(bundle, name), mode)
    os.rename(incoming, host.path(target))
    _settle(host.path(BASE))


def _content(bundle: Bundle, name: str) -> bytes:
    return Host("").read(bundle.directory + "/" + name) or b""


def place_pillar(host: Host, master: Master, test: bool) -> List[str]:
    """Bring the declaration where MetalK8s's backup has it; return what has to be done for that.

    Its content belongs to the operator from the moment it is there.
    """
    lines = move_pillar(host, test)
    place = PILLAR if host.names(PILLAR) or not host.names(PILLAR_LINK) else PILLAR_LINK
    missing: Dict[str, str] = {}
    for name, text in ((TOP, top_text(master.name)), (DECLARATION, DECLARATION_TEXT)):
        found = host.text("%s/%s" % (place, name))
        # After a restore on another host, the top file names the master that is gone.
        if found is None or (name == TOP and found != text and TOP_TEXT.fullmatch(found)):
            missing[name] = text
            lines.append("write %s/%s" % (place, name))
    is_new = not host.names(place)
    if not test:
        for name, text in missing.items():
            say("writing %s/%s" % (place, name))
            host.write("%s/%s" % (HIDDEN_PILLAR if is_new else place, name), text.encode(), 0o600)
        if is_new:
            host.move(HIDDEN_PILLAR, PILLAR)
    if not os.path.lexists(host.path(PILLAR_LINK)):
        lines.append("link %s to %s" % (PILLAR_LINK, PILLAR))
        if not test:
            os.makedirs(host.path(BASE), mode=0o700, exist_ok=True)
            os.symlink(LINK_TARGET, host.path(PILLAR_LINK))
    return lines


def move_pillar(host: Host, test: bool) -> List[str]:
    """Move the declaration of an earlier version; return what has to be done for that."""
    if not test:
        shutil.rmtree(host.path(HIDDEN_PILLAR), ignore_errors=True)
    old = contents(host, PILLAR_LINK)
    if not old or os.path.realpath(host.path(PILLAR_LINK)) == os.path.realpath(host.path(PILLAR)):
        return []
    new = contents(host, PILLAR)
    if new and new != old:
        raise InstallError(
            CHANGED,
            "there are two declarations, in %s and in %s: move the wrong one away, nothing was "
            "changed" % (PILLAR_LINK, PILLAR),
        )
    if not is_movable(host, PILLAR_LINK):
        return []
    if not test:
        say("moving %s to %s" % (PILLAR_LINK, PILLAR))
        if not new:
            for name in old:
                copy_file(host, "%s/%s" % (PILLAR_LINK, name), "%s/%s" % (HIDDEN_PILLAR, name))
            host.move(HIDDEN_PILLAR, PILLAR)
        shutil.rmtree(host.path(INCOMING), ignore_errors=True)
        host.move(PILLAR_LINK, INCOMING)
        shutil.rmtree(host.path(INCOMING), ignore_errors=True)
    return ["move %s to %s" % (PILLAR_LINK, PILLAR)]


def copy_file(host: Host, path: str, target: str) -> None:
    """Copy a file with its owner and mode, also to another file system."""
    status = os.stat(host.path(path))
    host.write(target, host.read(path) or b"", status.st_mode & 0o777)
    os.chown(host.path(target), status.st_uid, status.st_gid)


def contents(host: Host, directory: str) -> Dict[str, str]:
    """Return the digests of all files below a directory, by their paths in it."""
    paths = (
        os.path.join(top, name)
        for top, _, names in os.walk(host.path(directory))
        for name in names
        if not name.endswith(".unfinished")
    )
    return {os.path.relpath(path, host.path(directory)): Host("").digest(path) for path in paths}


def is_movable(host: Host, directory: str) -> bool:
    """Return whether a directory can be where MetalK8s's backup reads it.

    Links may lead elsewhere from there, and the backup fails on an empty directory.
    """
    top = host.path(directory)
    if os.path.islink(top):
        return False
    for path, subdirectories, names in os.walk(top):
        inside = subdirectories + names
        if any(os.path.islink(os.path.join(path, name)) for name in inside):
            return False
        if all(name.startswith(".") for name in inside):
            return False
    return True


def changed_pillar(host: Host) -> List[str]:
    """Return the files of the pillar that are not as this command has written them."""
    place = PILLAR if host.names(PILLAR) else PILLAR_LINK
    return [
        "%s/%s" % (place, name)
        for name in sorted(contents(host, place))
        if not is_untouched(name, host.text("%s/%s" % (place, name)) or "")
    ]


def remove_pillar(host: Host) -> None:
    """Remove the pillar and its link. The directory of MetalK8s never has an empty one."""
    shutil.rmtree(host.path(HIDDEN_PILLAR), ignore_errors=True)
    if host.names(PILLAR):
        host.move(PILLAR, HIDDEN_PILLAR)
    if os.path.islink(host.path(PILLAR_LINK)):
        os.unlink(host.path(PILLAR_LINK))
    for path in (HIDDEN_PILLAR, PILLAR_LINK):
        shutil.rmtree(host.path(path), ignore_errors=True)


def is_untouched(name: str, text: str) -> bool:
    """Return whether a file of the pillar is as this command has written it."""
    return text == DECLARATION_TEXT if name == DECLARATION else bool(TOP_TEXT.fullmatch(text))


def remove_files(host: Host, record: Record, paths: Sequence[str]) -> None:
    """Remove files that are as this command has written them, and directories that get empty."""
    directories: Set[str] = set()
    for path in removable(host, record, paths):
        host.remove(path)
    # A killed run may have removed the files of a directory already.
    for path in paths:
        parent = os.path.dirname(path)
        while len(parent) > len(BASE) and parent.startswith(BASE) and parent != PILLAR_LINK:
            directories.add(parent)
            parent = os.path.dirname(parent)
    shutil.rmtree(host.path(INCOMING), ignore_errors=True)
    for directory in sorted(directories, key=len, reverse=True):
        # Salt runs the guard and the placeholders in place, and Python caches them there.
        shutil.rmtree(host.path(directory + "/__pycache__"), ignore_errors=True)
        with contextlib.suppress(OSError):
            os.rmdir(host.path(directory))


def remove_directories(host: Host) -> None:
    """Remove the directory of the installation if it is empty."""
    with contextlib.suppress(OSError):
        os.rmdir(host.path(BASE))


def _unfinished(path: str) -> str:
    # No *.conf, so Salt does not read it.
    return "%s/.%s.unfinished" % os.path.split(path)


def _settle(directory: str) -> None:
    """Let the names of a directory reach the disk."""
    with contextlib.suppress(FileNotFoundError):
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


# The master


def salt(host: Host, argv: Sequence[str], timeout_s: int) -> Tuple[int, str, str]:
    """Run a command of Salt in the master's container.

    An installer that was killed may have left a container that ends now. What ran in it has no
    result, so the next container is asked.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        container = find_container(host, FAILED)
        code, out, err = host.run(["crictl", "exec", container, *argv], timeout_s)
        is_late = time.monotonic() > deadline
        if not code or is_late or not has_ended(host, container, code, err):
            return code, out, err


def has_ended(host: Host, container: str, code: int, err: str) -> bool:
    """Return whether a command has failed because its container has ended."""
    # The processes of a container are killed before it is listed as ended.
    looks = LOOKS if code in KILLED or KILLED_TEXT.search(err) else 1
    for look in range(looks):
        if look:
            pause(host)
        if container not in host.run(CONTAINER, SHORT_S)[1].split():
            return True
    return False


def salt_run(host: Host, arguments: Sequence[str], timeout_s: int) -> Tuple[int, str, str]:
    """Run a runner function in the master's container. Its output is JSON."""
    return salt(host, ["salt-run", "--log-level=quiet", "--out=json", *arguments], timeout_s)


def ask(host: Host, arguments: Sequence[str], timeout_s: int) -> str:
    """Return the output of a salt-run that must succeed."""
    code, out, err = salt_run(host, arguments, timeout_s)
    if code:
        raise InstallError(
            FAILED,
            "salt-run %s in the master's container ended with %d: %s"
            % (" ".join(arguments), code, last_line(out + "\n" + err)),
        )
    return out


def ask_master(host: Host) -> Master:
    """Return what the master's configuration says, without the directories of this project."""
    match = re.search(
        r"%s: *['\"]?([^'\"\s]+)" % re.escape(VERSION_LABEL), host.text(MANIFEST) or ""
    )
    with preview(host, {}) as place:
        return Master(
            file_roots=directories(configured(host, "file_roots", place)),
            name=str(configured(host, "id", place)),
            plugins=str(configured(host, "extension_modules", place)),
            version=match.group(1) if match else "",
        )


@contextlib.contextmanager
def preview(host: Host, files: Dict[str, bytes]) -> Iterator[str]:
    """Lay out the master's configuration with these files instead of this command's own file.

    Salt reads it as any other, so it says what comes before a file of the master has changed.
    """
    place = host.path(PREVIEW)
    shutil.rmtree(place, ignore_errors=True)
    try:
        os.makedirs(place + "/master.d", mode=0o700)
        for name in host.names(SALT):
            if name not in (os.path.basename(PREVIEW), "master.d"):
                os.symlink("../" + name, "%s/%s" % (place, name))
        for name in host.names(CONFIGURATIONS):
            path = "%s/%s" % (CONFIGURATIONS, name)
            if path != CONFIGURATION and path not in files:
                os.symlink("../../master.d/" + name, "%s/master.d/%s" % (place, name))
        for path, data in files.items():
            host.write("%s/master.d/%s" % (PREVIEW, os.path.basename(path)), data)
        yield PREVIEW
    finally:
        shutil.rmtree(place, ignore_errors=True)


def configured(host: Host, key: str, place: str = SALT) -> Any:
    """Return an option of the master's configuration, as Salt reads it from the files."""
    out = ask(host, ["--config-dir=" + place, "config.get", key], ANSWER_S)
    try:
        return json.loads(out)
    except ValueError as error:
        raise InstallError(
            FAILED, "salt-run config.get %s printed no JSON: %s" % (key, last_line(out))
        ) from error


def directories(value: Any) -> Dict[str, List[str]]:
    """Return the directories of each saltenv, in their order."""
    roots = value.items() if isinstance(value, dict) else ()
    return {str(name): [str(path) for path in paths or ()] for name, paths in roots}


def check_effect(host: Host, bundle: Bundle, master: Master, work: Work) -> None:
    """Refuse a configuration file that Salt would not take as it is meant."""
    files = {CONFIGURATION: work.configuration.encode("utf-8")}
    if work.settings:
        files[SETTINGS] = work.settings
    with preview(host, files) as place:
        after = directories(configured(host, "file_roots", place))
    wanted = {name: list(others) for name, others in master.file_roots.items()}
    for name in usable_saltenvs(master):
        wanted[name].append(tree_path(bundle.name, "salt"))
    for name, paths in sorted(wanted.items()):
        # An operator may have added directories, which come after those of MetalK8s.
        if [path for path in after.get(name, []) if path in paths] != paths:
            raise InstallError(
                CHANGED,
                "with %s Salt takes for the saltenv %s the directories %s, and %s are necessary: "
                "look for include and file_roots in %s/master and %s, nothing was changed"
                % (CONFIGURATION, name, after.get(name), paths, SALT, CONFIGURATIONS),
            )


def check_idle(host: Host) -> None:
    """Refuse a restart that would end work: runners end with the container."""
    work: List[str] = []
    for _ in range(LOOKS):
        work = work_of_master(host)
        if not work:
            return
        # A schedule or a monitoring may start something short at any time.
        pause(host)
    raise InstallError(
        BUSY,
        "the Salt master must be restarted, which would end: %s" % some(work),
        "nothing was changed: run the same command again when this has ended",
    )


def work_of_master(host: Host) -> List[str]:
    """Return the runners in the master's Pod, and the jobs of its minions."""
    _, out, _ = host.run(["crictl", "inspect", find_container(host, FAILED)], SHORT_S)
    try:
        own = host.namespace(str(json.loads(out)["info"]["pid"]))
    except (ValueError, KeyError, TypeError):
        own = ""
    work = []
    for pid in host.names("/proc"):
        # Other containers have a Salt too. If the master's is unknown, all of them count.
        if pid.isdigit() and (not own or host.namespace(pid) == own):
            line = (host.text("/proc/%s/cmdline" % pid) or "").replace("\0", " ")
            doing = runner_of(line)
            work += ["process %s: %s" % (pid, visible(doing.encode())[:200])] if doing else []
    jobs = answer(host, ["jobs.active"])
    if isinstance(jobs, dict):
        for job, entry in sorted(jobs.items()):
            if isinstance(entry, dict):
                work.append("job %s: %s" % (job, entry.get("Function", "")))
    return work


def runner_of(command_line: str) -> str:
    """Return which runner a process is, empty if it is none.

    Salt's API and its schedule fork the master. Such a process has its function in its title.
    """
    forked = re.findall(r"\b(?:fun|name)=([^\s,()]+),? jid=(\d+)\)", command_line)
    if forked:
        # A title begins with that of the parent, which may be a runner too.
        return "%s, job %s" % forked[-1]
    words = command_line.split()
    if words and os.path.basename(words[0]).startswith("python"):
        words = [word for word in words[1:2] if word[0] != "-"] + words[2:]
    if not words or os.path.basename(words[0]) not in ("salt-run", "salt-ssh"):
        return ""
    # The function and its SLS. Other arguments may be secrets.
    names = [word for word in words[1:] if re.match(r"\w+(\.\w+)+$", word)][:2]
    # The readiness probe of MetalK8s's Pod.
    return "" if names[:1] == ["event.send"] else " ".join(names) or words[0]


def answer(host: Host, arguments: Sequence[str]) -> Any:
    """Return what a runner function says, None if it fails: an installation must be repairable."""
    code, out, _ = salt_run(host, arguments, ANSWER_S)
    try:
        return None if code else json.loads(out)
    except ValueError:
        return None


def restart(host: Host, options: Options, record: Record) -> Record:
    """End the container, and wait until the kubelet has started another that answers."""
    # A container that is there now may have read the files before the last was written.
    record = unread(host, record)
    container = record.restart
    say("restarting the Salt master")
    code, _, err = host.run(["crictl", "stop", "--timeout=30", container], SHORT_S + 60)
    reason = err if code else "the kubelet has started no other container"
    await_master(host, options, container, reason)
    record = record._replace(restart="")
    write_record(host, record)
    return record


def restart_api(host: Host, options: Options) -> None:
    """Restart salt-api, which reads the configuration only when it starts."""
    running = list_api_containers(host)
    if not running:
        return
    say("restarting salt-api")
    _, _, err = host.run(["crictl", "stop", "--timeout=30", *running], SHORT_S + 60)
    deadline = time.monotonic() + options.timeout_s
    while not list_api_containers(host) - running:
        if time.monotonic() > deadline:
            raise InstallError(
                DEADLINE,
                "salt-api has not started again within %d s%s: see crictl ps --all and crictl "
                "logs, then run the same command again" % (options.timeout_s, err and ": " + err),
            )
        pause(host)


def list_api_containers(host: Host) -> Set[str]:
    """Return the IDs of the running salt-api containers, which never include the master's."""
    containers = set(host.run(API_CONTAINER, SHORT_S)[1].split())
    return containers - set(host.run(CONTAINER, SHORT_S)[1].split())


def await_master(host: Host, options: Options, ended: str, reason: str = "") -> None:
    """Wait until a container, other than the one that was ended, answers a request."""
    deadline = time.monotonic() + options.timeout_s
    while time.monotonic() < deadline:
        names = host.run(CONTAINER, SHORT_S)[1].split()
        if len(names) == 1 and names[0] != ended:
            reason = answer_problem(host)
            if not reason:
                return
        pause(host)
    raise InstallError(
        DEADLINE,
        "the Salt master has not answered within %d s: %s: see crictl ps --all and crictl logs, "
        "then run the same command again" % (options.timeout_s, reason),
    )


def pause(host: Host) -> None:
    """Wait before the next look at the container."""
    time.sleep(0.05 if host.is_fake else 2)


def answer_problem(host: Host) -> str:
    """Return why the master does not answer a request, empty if it does."""
    # The request goes to the master's port and back; no minion has this name.
    code, out, err = salt(
        host,
        ["salt", "--log-level=quiet", "--async", "metalk8s-expand-install", "test.ping"],
        ANSWER_S,
    )
    if code == 0 or "No minions matched" in out + err:
        return ""
    return last_line(out + "\n" + err)


def sync_master(host: Host, bundle: Optional[Bundle], master: Master) -> None:
    """Let the master take its plugins from the saltenv, as MetalK8s does."""
    saltenv = master_saltenv(master)
    problems: List[str] = []
    for attempt in range(3):
        say("syncing the master from %s" % saltenv)
        # Else the master uses a list of files that is up to 20 s old.
        ask(host, ["fileserver.clear_file_list_cache", "saltenv=" + saltenv], ANSWER_S)
        ask(host, ["saltutil.sync_all", "saltenv=" + saltenv], SYNC_S)
        problems = sync_problems(host, bundle, master) if bundle else synced(host, master)
        if not problems:
            return
        time.sleep(0 if host.is_fake else 5 * attempt)
    raise InstallError(
        FAILED,
        "saltutil.sync_all saltenv=%s leaves %s other than it must be: run the same command again"
        % (saltenv, some(problems)),
    )


def master_saltenv(master: Master) -> str:
    """Return the saltenv from which MetalK8s syncs its master: that of the master's version."""
    own = "metalk8s-" + master.version
    if own in master.file_roots:
        return own
    names = usable_saltenvs(master)
    if not names:
        raise InstallError(
            WRONG_PLACE,
            "the master's file_roots have no saltenv metalk8s-%d or newer, so it cannot be synced: "
            "add the archive of MetalK8s, then run the same command again" % OLDEST_METALK8S,
        )
    return names[-1]


def sync_problems(host: Host, bundle: Bundle, master: Master) -> List[str]:
    """Return the plugins and library files that the master lacks or has in another version."""
    wrong = []
    for name, digest in sorted(bundle.files.items()):
        match = re.match(r"salt/_(.*\.py)$", name)
        if match and host.digest("%s/%s" % (master.plugins, match.group(1))) != digest:
            wrong.append("%s/%s" % (master.plugins, match.group(1)))
    return wrong


def synced(host: Host, master: Master) -> List[str]:
    """Return the places where the master has the extension by sync."""
    places = ("runners/metalk8s_expand.py", "utils/metalk8s_expand/__init__.py")
    paths = ["%s/%s" % (master.plugins, place) for place in places]
    return [path for path in paths if host.read(path) is not None]


def sync_minions(host: Host, record: Record, master: Master) -> Record:
    """Let the minions that answer take their modules now. MetalK8s syncs the others later."""
    for saltenv in usable_saltenvs(master):
        label = "%s=%s" % (VERSION_LABEL, saltenv[len("metalk8s-") :])
        code, out, err = host.run(
            ["kubectl", "--kubeconfig=" + KUBECONFIG, "get", "nodes", "--selector=" + label,
             "--output=name", "--request-timeout=20s"],
            SHORT_S,
        )  # fmt: skip
        names = [name.partition("/")[2] for name in out.split()]
        if code:
            say("note: the nodes of %s are unknown: %s" % (saltenv, last_line(err)))
        if code or not names:
            continue
        say("syncing the minions of %s" % saltenv)
        silent = names
        for _ in range(SYNC_ROUNDS):
            silent = unsynced(host, saltenv, silent)
            if not silent:
                break
        if silent:
            say(
                "note: no sync on %s; MetalK8s syncs them with its next state, or: salt --list %s "
                "saltutil.sync_all saltenv=%s" % (some(silent), ",".join(silent), saltenv)
            )
    record = record._replace(minions=False)
    write_record(host, record)
    return record


def unsynced(host: Host, saltenv: str, names: List[str]) -> List[str]:
    """Let these minions sync, and return those that have not."""
    _, out, _ = salt(
        host,
        ["salt", "--log-level=quiet", "--out=json", "--static", "--timeout=20", "--list",
         ",".join(names), "saltutil.sync_all", "saltenv=" + saltenv],
        SYNC_S,
    )  # fmt: skip
    try:
        answers = json.loads(out)
    except ValueError:
        answers = {}
    return [name for name in names if not isinstance(answers.get(name), dict)]


def show_status(host: Host, master: Master) -> int:
    """Print what the extension says about the cluster; return its exit code."""
    code, out, err = salt(
        host, ["salt-run", "--log-level=quiet", "metalk8s_expand.status"], STATUS_S
    )
    say("\n$ salt-run metalk8s_expand.status\n" + (out or err).rstrip())
    if code:
        say("install: the extension is installed, and its status ended with %d" % code, sys.stderr)
    if not host.names(PILLAR):
        say(
            "note: MetalK8s's backup does not have the declaration: %s has links or an empty "
            "directory, so it was not moved to %s" % (PILLAR_LINK, PILLAR)
        )
    problem = declaration_problem(host, master)
    if problem:
        say("install: the extension is installed, and %s" % problem, sys.stderr)
    return FAILED if code or problem else 0


def declaration_problem(host: Host, master: Master) -> str:
    """Return why the master does not have the declaration, empty if it has."""
    trees = answer(host, ["metalk8s_expand.trees"])
    if not isinstance(trees, dict) or trees.get("declared", True):
        return ""
    tops = [
        "%s/%s" % (place, TOP)
        for place in directories(configured(host, "pillar_roots")).get("base", [])
        if host.read("%s/%s" % (place, TOP)) is not None and not place.endswith(PILLAR_GUARD)
    ]
    return (
        "the pillar of %s has no key metalk8s_expand: Salt reads one top file of the saltenv base, "
        "%s: add these lines to it below base, then run salt-run metalk8s_expand.status:\n%s"
        % (master.name, tops[0] if tops else TOP, top_text(master.name).partition("\n")[2])
    )


# Text


def some(values: Sequence[str]) -> str:
    """Return the first of many values for a message."""
    few = ", ".join(values[:5])
    return few + (" and %d more" % (len(values) - 5) if len(values) > 5 else "")


def last_line(text: str) -> str:
    """Return the last line that says something."""
    lines = [
        line.strip()
        for line in text.splitlines()
        # crictl says only that the command in the container has failed.
        if line.strip() and "command terminated with exit code" not in line
    ]
    return lines[-1] if lines else "no output"


def text_digest(text: str) -> str:
    """Return the SHA-256 of a text."""
    return hashlib.sha256(text.encode("utf-8")).hexdigest()


def visible(data: bytes) -> str:
    """Return text in which control characters are spelled out."""
    text = data.decode("utf-8", "backslashreplace")
    return "".join(
        char if char.isprintable() or char in "\n\t" else ascii(char)[1:-1] for char in text
    )


def say(text: str, stream: Any = None) -> None:
    """Print at once, also characters that the locale of the terminal does not have."""
    stream = stream or sys.stdout
    stream.flush()
    # A name of a file may be in another encoding.
    stream.buffer.write((text + "\n").encode("utf-8", "backslashreplace"))
    stream.buffer.flush()


@contextlib.contextmanager
def lock(host: Host) -> Iterator[None]:
    """Let one installation work at a time."""
    if os.geteuid() != 0 and not host.is_fake:
        raise InstallError(WRONG_PLACE, "only root can do this: run sudo ./install")
    place = host.path(LOCK)
    os.makedirs(os.path.dirname(place), exist_ok=True)
    with open(place, "w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise InstallError(
                BUSY, "another install runs on this host: wait for its end"
            ) from error
        yield


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
