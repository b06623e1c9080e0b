"""Seeded fault-injection campaigns for the simulator. Each seed generates one workload and fault schedule."""
