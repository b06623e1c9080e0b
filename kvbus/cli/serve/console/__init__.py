"""The web console (docs/CONSOLE.md). The folder ``static`` has its pages, which need no build step."""
