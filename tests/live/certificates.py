"""Certificates of a private authority that has no ``keyUsage``, which Python's strict check refuses."""

import subprocess


def write_certificates(folder):
    """Write the authority's ``ca.crt``, and the ``crt`` and ``key`` of a server at 127.0.0.1."""
    for options in (
        "-keyout ca.key -out ca.crt -subj /CN=authority",
        "-keyout key -out crt -subj /CN=server -CA ca.crt -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 "
        "-addext basicConstraints=CA:FALSE",
    ):
        command = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes {options}"
        subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
