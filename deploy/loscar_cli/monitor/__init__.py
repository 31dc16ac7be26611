"""Shows a running run: in the terminal, on a web page, and to Prometheus."""
