"""The process's memory, CPUs and file descriptors."""
