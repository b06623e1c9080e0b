"""The workloads that run the code of ``kvbus restore`` beside applications."""
