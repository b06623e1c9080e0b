"""The web console (docs/operations/web-console.md). The folder ``static`` has its pages, which need no build step."""
