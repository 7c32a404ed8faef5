"""Find and delete the cluster's files, without entering other mounts or following links.

Only a path in ``PATHS`` that is itself a link to a directory is followed, and its target emptied.
"""

import fnmatch
import os
import re
import stat

from metalk8s_expand.platform.remote.reset.host import (
    MAX_OUTPUT_LENGTH,
    find_mount,
    read_mount_points,
    resolve_parent,
    unescape_mount_path,
)
from metalk8s_expand.platform.remote.reset.paths import (
    AMBIGUOUS_PATHS,
    DATA_DIRECTORIES,
    DIRECTORY_CONTENTS,
    ETCD_SUBDIRECTORIES,
    FSTAB,
    PATHS,
    POD_MOUNT_PARENTS,
)

NETWORK_FILE_SYSTEM = re.compile(r"nfs|cifs|smb|ceph|fuse\.(gluster|s3|ssh)|gfs|gpfs|lustre|ocfs")
# mkfs creates this directory in a new file system.
LOST_AND_FOUND = "lost+found"
OPEN_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


def find_cluster_paths(host):
    """Return the paths of Kubernetes and Salt files that show that this host is or was a node.

    These are the entries of ``PATHS`` that are not empty, except those that any host may have.
    """
    mounts = read_mount_points(host)
    found = []
    for path in expand_paths(host, include_ambiguous=False):
        location, kept = locate(host, path, mounts)
        if os.path.lexists(location) and has_content(host, location, kept):
            found.append(path)
    return found


def expand_paths(host, include_ambiguous: bool):
    """Return the paths to delete: ``PATHS``, with each glob pattern replaced by its matches.

    ``include_ambiguous`` includes the paths that a host may have without ever having been a node.
    """
    paths = [path for path in ETCD_SUBDIRECTORIES if is_directory_link(host, path)]
    for path in PATHS:
        if path in AMBIGUOUS_PATHS and not include_ambiguous:
            continue
        if "*" in path:
            paths += host.glob(path)
        else:
            paths.append(path)
    return paths


def has_content(host, path, mounts):
    """Return whether a reset of a path would delete anything at or below it.

    Mounts do not count, nor do the empty directories that a reset may keep: mount points,
    ``DATA_DIRECTORIES`` and those of packages. A newly created file system counts as empty, and so
    does a directory with only hidden entries, such as the kubelet package's .kubelet-keep.
    """
    if os.path.islink(path) or not os.path.isdir(path):
        return path not in mounts
    try:
        entries = [os.path.join(path, name) for name in os.listdir(path) if name[0] != "."]
    except OSError:
        return True
    entries = [entry for entry in entries if not is_empty_lost_and_found(entry, mounts)]
    if not entries:
        may_stay = path in mounts or path.endswith(DATA_DIRECTORIES)
        return not may_stay and not host.is_owned_by_package(path)
    return any(entry not in mounts and has_content(host, entry, mounts) for entry in entries)


def is_directory_link(host, path):
    """Return whether an operator has moved a directory elsewhere. That disk may be unmounted."""
    full_path = host.add_root(path)
    # Any user can create a link in these directories.
    if not os.path.islink(full_path) or path.startswith(("/tmp/", "/var/tmp/")):
        return False
    return os.path.isdir(full_path) or path in DIRECTORY_CONTENTS


def locate(host, path, mounts):
    """Return where the content of a path really is, and the mount points to wipe it with.

    The target of a link counts as a mount point: it is emptied, and kept for the next deployment.
    """
    if not is_directory_link(host, path):
        return resolve_parent(host, path), mounts
    target = os.path.realpath(host.add_root(path))
    return target, mounts | {target}


def describe_shared_links(host, paths):
    """Describe each of these paths that leads to a directory that may not be ours alone."""
    descriptions = []
    for path in paths:
        is_link = is_directory_link(host, path)
        target = os.path.realpath(host.add_root(path))
        mount = find_mount(host, target) if is_link or path in DIRECTORY_CONTENTS else []
        is_remote = mount and mount[4] != "/" and NETWORK_FILE_SYSTEM.match(mount[-3])
        if not (is_link or (is_remote and os.path.isdir(target))):
            continue
        try:
            names = set(os.listdir(target)) - {LOST_AND_FOUND}
        except OSError as error:
            # If its disk is not mounted, the data would be back after the next boot.
            descriptions.append(f"{path} is a link to {target}: {error.strerror}")
            continue
        if names and is_remote:
            # The files of other hosts would have the same names.
            descriptions.append(f"{path} is on {mount[-3]}, which other hosts may share")
            continue
        for pattern in DIRECTORY_CONTENTS.get(path, "").split():
            names.difference_update(fnmatch.filter(names, pattern))
        if names:
            listed = ", ".join(sorted(names))[:MAX_OUTPUT_LENGTH]
            descriptions.append(f"{path} is a link to {target}, which also holds {listed}")
    return descriptions


def resolve_pod_mount_parents(host):
    """Return the prefixes of the Pods' mounts, with symlinks resolved as in the mount table."""
    return tuple(os.path.realpath(host.add_root(path)) + "/" for path in POD_MOUNT_PARENTS)


def is_empty_lost_and_found(path, mounts):
    """Return whether a path is the empty ``lost+found`` directory of a mounted file system."""
    parent, name = os.path.split(path)
    return name == LOST_AND_FOUND and parent in mounts and is_empty_directory(path)


def is_empty_directory(path):
    try:
        return os.path.isdir(path) and not os.listdir(path)
    except OSError:
        return False


def find_missing_mount(host, path, record_file):
    """Return a mount point at or above ``path`` that should be mounted but is not.

    The expected mount points are those in /etc/fstab, and the one whose path is stored in the file
    ``record_file``. Return an empty string if none is missing.
    """
    expected_points = [host.read(record_file)]
    for line in host.read(FSTAB).splitlines():
        fields = line.split()
        if len(fields) > 1 and not fields[0].startswith("#"):
            expected_points.append(unescape_mount_path(fields[1]).rstrip("/"))

    mounts = read_mount_points(host)
    # The kernel reports mount points with symlinks resolved.
    resolved_path = os.path.realpath(host.add_root(path)) + "/"
    for point in expected_points:
        target = host.add_root(point)
        # Only resolve ancestors of the path: the server of an unrelated mount may be unreachable.
        if (path + "/").startswith(point + "/"):
            target = os.path.realpath(target)
        if point.strip("/") and resolved_path.startswith(target + "/") and target not in mounts:
            return point
    return ""


def delete_path(host, path):
    """Remove a path and everything below it, without entering mounts below it.

    A mount point, a package's directory and the target of a link are emptied but kept.
    """
    resolved_path, mounts = locate(host, path, read_mount_points(host))
    try:
        mode = os.lstat(resolved_path).st_mode
    except (FileNotFoundError, NotADirectoryError):
        return
    except OSError as error:
        host.record_file_error(resolved_path, error)
        return
    # Stopping the cluster may have taken minutes since the request was validated.
    shared_links = describe_shared_links(host, [path])
    if shared_links:
        host.failed += shared_links
        return

    remover = FileRemover(host, mounts)
    if stat.S_ISDIR(mode):
        remover.remove_directory(resolved_path)
    else:
        remover.remove_entry(resolved_path, os.unlink)
    if remover.has_removed:
        host.changes.append("wiped " + path)


class FileRemover:
    """Removes files and directory trees without following symlinks or entering mounts."""

    def __init__(self, host, mounts):
        self._host = host
        self._mounts = mounts
        # Whether anything has been removed.
        self.has_removed = False

    def remove_directory(self, path):
        """Empty a directory, and remove it unless it is a mount point or a package owns it."""
        try:
            self._empty_and_close(os.open(path, OPEN_DIRECTORY_FLAGS), path)
        except OSError as error:
            self._host.record_file_error(path, error)
        if path not in self._mounts and self._can_remove_directory(path):
            self.remove_entry(path, os.rmdir)

    def remove_entry(self, path, remove, parent_fd=None):
        """Delete a file or an empty directory, unless it is a mount point.

        ``remove`` is ``os.unlink`` or ``os.rmdir``. With ``parent_fd``, the entry is looked up in
        that open directory. A failure is added to ``host.failed`` instead of being raised.
        """
        if path in self._mounts:
            self._host.left.append(f"{path} is a mount point")
            return
        try:
            if parent_fd is None:
                remove(path)
            else:
                remove(os.path.basename(path), dir_fd=parent_fd)
        except FileNotFoundError:
            return
        except OSError as error:
            self._host.record_file_error(path, error)
        else:
            self.has_removed = True

    def _empty_and_close(self, descriptor, directory):
        """Remove the contents of an open directory.

        Entries are accessed through the descriptor, so that no process can swap in a symlink.
        """
        try:
            device = os.fstat(descriptor).st_dev
            for name in sorted(os.listdir(descriptor)):
                path = os.path.join(directory, name)
                try:
                    self._remove_child(descriptor, device, path)
                except OSError as error:
                    self._host.record_file_error(path, error)
        finally:
            os.close(descriptor)

    def _remove_child(self, parent_fd, parent_device, path):
        """Recursively remove one entry of an open directory, unless it is a mount point."""
        if is_empty_lost_and_found(path, self._mounts):
            return
        name = os.path.basename(path)
        status = os.stat(name, dir_fd=parent_fd, follow_symlinks=False)
        is_directory = stat.S_ISDIR(status.st_mode)
        # A file on an overlay may report the device of its layer, so only compare directories.
        if path in self._mounts or (is_directory and status.st_dev != parent_device):
            self._host.left.append(f"{path} is a mount point")
        elif is_directory:
            descriptor = os.open(name, OPEN_DIRECTORY_FLAGS, dir_fd=parent_fd)
            self._empty_and_close(descriptor, path)
            if self._can_remove_directory(path):
                self.remove_entry(path, os.rmdir, parent_fd)
        else:
            self.remove_entry(path, os.unlink, parent_fd)

    def _can_remove_directory(self, path):
        return is_empty_directory(path) and not self._host.is_owned_by_package(path)
