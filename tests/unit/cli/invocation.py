"""Running commands in the test's own process, and reading the files that they write."""

from pathlib import Path

from typer.testing import CliRunner

from kvbus.cli.main import app

THREE = "n1=10.0.0.1,n2=10.0.0.2,n3=10.0.0.3"


def init(folder: Path, members: str, *more: str) -> str:
    """Run the command and return its output, including any error message."""
    done = CliRunner().invoke(app, ["init", "--members", members, "--dir", str(folder), *more])
    assert done.exit_code == (1 if done.output.startswith("kvbus: ") else 0)
    return done.output


def files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def run(folder, *options):
    return CliRunner().invoke(app, ["init", "--dir", str(folder), *options], env={"COLUMNS": "200"})


def kvbus(*arguments, code=0, **options):
    result = CliRunner().invoke(app, arguments, **options)
    assert result.exit_code == code, (result.output, result.exception)
    return " ".join(result.output.split())
