"""Commands that read, write and watch keys."""
