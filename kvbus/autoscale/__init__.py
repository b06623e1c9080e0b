"""The autoscaler (``kvbus autoscale``), which adds nodes when load is high and removes them when it is low."""
