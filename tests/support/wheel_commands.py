"""Follow the commands that the acceptance tests start from the installed wheel."""

import re

from ranks import until

DEADLINE_S = 300


def finish(process, log):
    """Wait for the process, check that it succeeded, and return its output."""
    code, output = process.wait(DEADLINE_S), log.read_text()
    print(output)
    assert code == 0 and "Traceback" not in output
    return output


def wait_for_invitation(process, log):
    """Return the invitation once the process has printed it."""

    def find_invitations():
        return re.findall(r"trainingkit join (\S+)\s", log.read_text())

    until(lambda: find_invitations() or process.poll() is not None, deadline_s=DEADLINE_S, what="the invitation")
    assert find_invitations(), log.read_text()
    return find_invitations()[0]
