"""The server's phases and the handlers of its events in each of them."""
