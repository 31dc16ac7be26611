"""Numbers and coordinates as bytes."""
