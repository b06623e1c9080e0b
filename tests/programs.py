"""Running other programs. The options are those of :func:`subprocess.run`."""

import subprocess


def run_program(*command, **options) -> subprocess.CompletedProcess[str]:
    """Run a program and capture its output as text, whatever its exit status."""
    return subprocess.run(command, capture_output=True, text=True, check=False, **options)


def output_of(*command, **options) -> str:
    """Run a program that must succeed, and return its standard output without the surrounding whitespace."""
    done = run_program(*command, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()
