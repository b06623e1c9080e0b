"""The commands of a page whose examples form one rehearsal."""

import re

from tests.programs import run_program


def steps(page, folder, ports):
    """Return each command with its expected output. Only the directory and the ports differ from the page."""
    text = "".join(re.findall(r"```console\n(.*?)```", page, re.DOTALL))
    text = re.sub(r"(?<=--base-port )\d+", lambda found: str(ports[found[0]]), text.replace("/tmp/", f"{folder}/"))
    return re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", text, re.MULTILINE)


def shell(command):
    return run_program("bash", "-c", command)


def export(command, monkeypatch):
    """Give the effect of an ``export`` command to all later commands."""
    name, _, value = command.removeprefix("export ").partition("=")
    monkeypatch.setenv(name, shell(f"echo {value}").stdout.strip())
