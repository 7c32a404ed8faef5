"""Kill the process that modifies a file, right after one of its writes.

This script runs on a lab host, with the arguments PATH and the number of that write. It prints
"ready", and later "killed". It also ends when its standard input does.
"""

import ctypes
import os
import select
import signal
import struct
import sys

FAN_MARK_ADD = 1
FAN_MODIFY = 2
AT_FDCWD = -100
# struct fanotify_event_metadata, which ends with a file descriptor and the writer's process ID.
EVENT = struct.Struct("IBBHQii")


def watch(path):
    """Return a file descriptor that has an event for each modification of a file."""
    libc = ctypes.CDLL(None, use_errno=True)
    events = libc.fanotify_init(0, os.O_RDONLY)
    mask = ctypes.c_uint64(FAN_MODIFY)
    if events < 0 or libc.fanotify_mark(events, FAN_MARK_ADD, mask, AT_FDCWD, os.fsencode(path)):
        raise OSError(ctypes.get_errno(), "fanotify failed", path)
    return events


def main(path, writes):
    events = watch(path)
    # The writer keeps running until this process gets a CPU.
    os.nice(-20)
    print("ready", flush=True)
    for _ in range(writes):
        if sys.stdin in select.select([events, sys.stdin], [], [])[0]:
            return
        pid = EVENT.unpack(os.read(events, EVENT.size))[-1]
    # The ID is 0 for a process outside this host.
    if pid > 0:
        os.kill(pid, signal.SIGKILL)
        print("killed", flush=True)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
