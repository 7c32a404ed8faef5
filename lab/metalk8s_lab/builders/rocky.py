"""Build the system of the imitations' hosts, which behaves like a hardened Rocky Linux.

It is the Debian base system with Debian's rpm and dnf, and with Rocky's identity.
"""

from __future__ import annotations

from pathlib import Path

from metalk8s_lab.builders import chroot, rootfs, rpms, salt_3002
from metalk8s_lab.builders.cache import digest, file_digest, get_or_build
from metalk8s_lab.command import run
from metalk8s_lab.settings import Settings

# The subdirectories of the result: the hosts' root, and a repository for each MetalK8s version.
SYSTEM = "system"
REPOSITORIES = "repositories"

_OS_REPOSITORY = "srv/rocky"
_OLD_PYTHON_PREFIX = "usr/lib/platform-python"
_OS_RELEASE = """NAME="Rocky Linux"
VERSION="{release}"
ID="rocky"
ID_LIKE="rhel centos fedora"
VERSION_ID="{release}"
PLATFORM_ID="platform:el{major}"
PRETTY_NAME="Rocky Linux {release}"
"""
_FILES = {
    "etc/dnf/dnf.conf": "[main]\ngpgcheck=1\nbest=True\nskip_if_unavailable=False\n",
    "etc/yum.repos.d/rocky.repo": (
        "[rocky]\nname=BaseOS, AppStream and Extras\n"
        f"baseurl=file:///{_OS_REPOSITORY}\ngpgcheck=0\n"
    ),
    "etc/sudoers.d/hardening": "Defaults use_pty, secure_path=/sbin:/bin:/usr/sbin:/usr/bin\n",
    "etc/systemd/system/lab-host.service.d/noexec.conf": (
        "[Service]\nExecStart=/bin/sh -ec 'for path in /tmp /var/tmp /dev/shm;"
        " do mount --bind --options=noexec,nosuid,nodev $$path $$path; done'\n"
    ),
}
_LINKS = {
    "usr/bin/yum": "dnf",
    "usr/sbin/alternatives": "/usr/bin/update-alternatives",
    "etc/yum.conf": "dnf/dnf.conf",
    "etc/yum/vars": "../dnf/vars",
    "etc/yum/pluginconf.d": "../dnf/plugins",
}
_SETUP_SCRIPT = f"""
chmod 0440 /etc/sudoers.d/hardening
sed -i 's/pam_umask.so/& umask=077 nousergroups/' /etc/pam.d/common-session*
# dnf must not depend on what python3 is.
sed -i '1c#!{rpms.DEBIAN_PYTHON}' /usr/bin/dnf-3
find /usr/lib/python3/dist-packages/dnf-plugins /etc/dnf/plugins \\
    -type f ! -name 'versionlock*' ! -name 'needs_restarting*' -delete
find /etc/systemd/system -name 'dnf-*' -delete
rpm --install /{_OS_REPOSITORY}/rocky-release-*.rpm
# The chroot has the network settings of the machine that builds it.
: >/etc/resolv.conf
rm -rf /etc/pip.conf /etc/apt /var/cache/apt /var/lib/apt
rm -rf /var/lib/dpkg/info /var/lib/dpkg/status /etc/debian_version
"""


def build(settings: Settings) -> Path:
    """Return the directory with ``SYSTEM`` and ``REPOSITORIES``, building it if needed."""
    sources = (Path(__file__), Path(rpms.__file__), salt_3002.CONDA_PINS, *rpms.VERSION_FILES)
    key = digest(rootfs.compute_cache_key(), [file_digest(path) for path in sources])
    return get_or_build(
        settings.cache / "rootfs" / f"rocky-{settings.rocky_release}-{key}",
        "installing dnf for the hosts, and building their packages",
        lambda output: _build(settings, output),
    )


def _build(settings: Settings, output: Path) -> None:
    release = settings.rocky_release
    major = release.partition(".")[0]
    with chroot.create_temporary(settings, f"rocky-{release}") as system:
        root = system.root
        system.install("rpm", "dnf", "dnf-plugins-core", "createrepo-c")
        rpms.build_repository(system, rpms.list_os_packages(major), root / _OS_REPOSITORY)
        for version, packages in rpms.list_metalk8s_packages().items():
            rpms.build_repository(system, packages, output / REPOSITORIES / version)

        (root / "usr/lib/os-release").write_text(_OS_RELEASE.format(release=release, major=major))
        for name in (*_FILES, *_LINKS):
            (root / name).parent.mkdir(parents=True, exist_ok=True)
        for name, text in _FILES.items():
            (root / name).write_text(text)
        for name, target in _LINKS.items():
            (root / name).symlink_to(target)
        _install_platform_python(settings, root, major)
        system.run("sh", "-ec", _SETUP_SCRIPT)
        run(["cp", "--archive", "--one-file-system", root, output / SYSTEM], timeout=600)


def _install_platform_python(settings: Settings, root: Path, major: str) -> None:
    """A minimal Rocky Linux 8 has Python 3.6 for its own tools, and no ``python3``."""
    python = rpms.DEBIAN_PYTHON
    if major == "8":
        salt_3002.install_python(settings, root / _OLD_PYTHON_PREFIX)
        python = f"/{_OLD_PYTHON_PREFIX}/bin/python3.6"
        (root / "usr/bin/python3").unlink()
    (root / rpms.PLATFORM_PYTHON.lstrip("/")).symlink_to(python)
