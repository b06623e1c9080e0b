"""The commit of each release, from which the tests extract its code."""

RELEASES = {
    "0.12.0": "d26c7f47",
    "0.11.0": "e056fd26",
    "0.10.0": "7fd54223",
    "0.9.0": "6380b92f",
    "0.8.0": "7a5964f4",
    "0.7.0": "2453fcea",
    "0.6.0": "4c37147a",
    "0.5.0": "90804ebf",
    "0.4.0": "48741ce0",
    "0.3.0": "d7f1b7ea",
    "0.2.0": "ae043fd9",
    "0.1.0": "11d66297",
}
PREVIOUS_VERSION = "0.12.0"
"""The release from which a rolling upgrade starts."""
PREVIOUS_RELEASE = RELEASES[PREVIOUS_VERSION]
