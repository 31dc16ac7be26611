"""Downloads a server's global model and saves it in other libraries' formats."""
