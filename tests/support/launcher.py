"""`launcher.py USER_ID GROUP_ID PROGRAM...` replaces itself with a program that ends when its parent does (Linux).

`preexec_fn` could do the same, but it runs the SDK's fork handlers, which take seconds in a process with open channels.
"""

import ctypes
import os
import signal
import sys

PARENT_DEATH_SIGNAL = 1  # Linux calls it PR_SET_PDEATHSIG

if __name__ == "__main__":
    user_id, group_id = map(int, sys.argv[1:3])
    libc = ctypes.CDLL(None)
    if user_id != os.geteuid():
        os.setgroups([])
        os.setgid(group_id)
        os.setuid(user_id)

    if sys.platform == "linux":
        libc.prctl(PARENT_DEATH_SIGNAL, signal.SIGQUIT)  # A change of user would clear it.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, and the program would inherit that.
        signal.signal(number, signal.SIG_DFL)

    os.execv(sys.argv[3], sys.argv[3:])  # noqa: S606 - no shell is wanted
