"""The driver, which serves sockets and timers between trio's passes."""
