"""Makes Python on Linux look like Python on macOS, so that raylite runs `runtime/platform/kernel/macos.py`.

With this folder on PYTHONPATH, every Python process loads this file first, including Ray's workers. It removes the
names that macOS lacks, rejects the files and sockets that macOS lacks, and emulates the macOS calls that raylite uses.
`sys.platform` stays "linux", because Ray, psutil and the standard library must keep using the real system.
"""

import ctypes
import errno
import fcntl
import os
import resource
import struct
import subprocess
import sys

LINUX_ONLY = {
    "fcntl": "F_ADD_SEALS F_GET_SEALS F_GETPIPE_SZ F_SETPIPE_SZ F_GETLEASE F_SETLEASE F_NOTIFY FICLONE FICLONERANGE",
    "mmap": "MAP_POPULATE MAP_STACK MAP_DENYWRITE MADV_HUGEPAGE MADV_DONTFORK MADV_DONTDUMP MADV_REMOVE",
    "os": "O_DIRECT O_LARGEFILE O_NOATIME O_PATH O_RSYNC O_TMPFILE copy_file_range eventfd fdatasync getrandom "
    "getxattr listxattr memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate removexattr sched_getaffinity "
    "sched_setaffinity sched_setscheduler setns setxattr splice timerfd_create unshare waitid",
    "resource": "RLIMIT_MSGQUEUE RLIMIT_NICE RLIMIT_RTPRIO RLIMIT_RTTIME RLIMIT_SIGPENDING RUSAGE_THREAD prlimit",
    "signal": "SIGPWR SIGRTMAX SIGRTMIN pidfd_send_signal sigtimedwait sigwaitinfo",
    "socket": "AF_NETLINK MSG_CMSG_CLOEXEC MSG_ERRQUEUE MSG_MORE SOCK_CLOEXEC SOCK_NONBLOCK SO_PASSCRED SO_PEERCRED "
    "TCP_CORK TCP_DEFER_ACCEPT TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
"""Names that Python lacks on macOS, by module. A test also searches the source for them."""
LINUX_FOLDERS = ("/proc/", "/sys/", "/dev/shm/")
SOCKET_PATH_BYTES = 103
DEFAULT_OPEN_FILES = 256

F_PREALLOCATE, F_FULLFSYNC = 42, 51
_FALLOC_FL_KEEP_SIZE = 1
_PATH_EVENTS = frozenset(("open", "os.listdir", "os.scandir"))
_SOCKET_EVENTS = frozenset(("socket.bind", "socket.connect"))


def _emulate_fcntl():
    linux_fcntl, fsync, libc = fcntl.fcntl, os.fsync, ctypes.CDLL(None, use_errno=True)

    def macos_fcntl(descriptor, command, argument=0, /):
        if command == F_FULLFSYNC:
            fsync(descriptor)
            return 0
        if command == F_PREALLOCATE:
            # Like F_PEOFPOSMODE, this reserves blocks after the end of the file, and leaves the size alone.
            end, length = os.fstat(descriptor).st_size, struct.unpack("=Iiqqq", argument)[3]
            if libc.fallocate(descriptor, _FALLOC_FL_KEEP_SIZE, ctypes.c_long(end), ctypes.c_long(length)):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
            return argument
        return linux_fcntl(descriptor, command, argument)

    fcntl.fcntl, fcntl.F_FULLFSYNC = macos_fcntl, F_FULLFSYNC


def _emulate_sysctl():
    with open("/proc/sys/kernel/random/boot_id", "rb") as file:
        values = {b"kern.bootsessionuuid": file.read().strip().upper() + b"\0"}
    size_pointer = ctypes.POINTER(ctypes.c_size_t)

    @ctypes.CFUNCTYPE(
        ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p, size_pointer, ctypes.c_void_p, ctypes.c_size_t
    )
    def sysctlbyname(name, value, size, _new_value, _new_size):
        if name not in values or size[0] < len(values[name]):
            return -1
        size[0] = len(values[name])
        ctypes.memmove(value, values[name], size[0])
        return 0

    ctypes.CDLL.sysctlbyname = sysctlbyname


def _reach_isolated_children():
    """Load this file into `python -c` children that skip `site` or ignore PYTHONPATH."""
    start = subprocess.Popen.__init__
    load = f"exec(open({__file__!r}).read(), {{'__name__': 'sitecustomize', '__file__': {__file__!r}}})\n"

    def start_like_macos(self, args, *others, **options):
        if isinstance(args, list | tuple) and args and args[0] == sys.executable and "-c" in args:
            code = args.index("-c") + 1
            if {"-S", "-I", "-E"}.intersection(args[:code]):
                args = [*args[:code], load + args[code], *args[code + 1 :]]
        start(self, args, *others, **options)

    subprocess.Popen.__init__ = start_like_macos


def _is_called_by_raylite():
    """Return whether the nearest caller outside the standard library is raylite. Ray and psutil need /proc."""
    frame = sys._getframe(2)
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in sys.stdlib_module_names:
            return package == "raylite"
        frame = frame.f_back
    return False


def _reject_linux_paths(event, arguments):
    if event in _PATH_EVENTS:
        if f"{arguments[0]}/".startswith(LINUX_FOLDERS) and _is_called_by_raylite():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
    elif event in _SOCKET_EVENTS and isinstance(arguments[1], str | bytes) and _is_called_by_raylite():
        address = os.fsencode(arguments[1])
        if address.startswith(b"\0"):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        if len(address) > SOCKET_PATH_BYTES:
            raise OSError("AF_UNIX path too long")


def _install():
    _emulate_fcntl()
    _emulate_sysctl()
    _reach_isolated_children()
    for module_name, names in LINUX_ONLY.items():
        module = __import__(module_name)
        for name in names.split():
            vars(module).pop(name, None)
        if hasattr(module, "__all__"):
            module.__all__ = [name for name in module.__all__ if hasattr(module, name)]
    if "LIKE_MACOS" not in os.environ:  # a child process inherits the limit of its parent
        os.environ["LIKE_MACOS"] = "1"
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (DEFAULT_OPEN_FILES, hard))
    sys.addaudithook(_reject_linux_paths)


if __name__ == "sitecustomize" and not hasattr(fcntl, "F_FULLFSYNC"):
    _install()
