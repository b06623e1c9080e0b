"""Commands that inject faults and check the recorded histories."""
