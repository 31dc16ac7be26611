"""Opens, closes and commits the synchronous rounds and the stragglers' asynchronous rounds."""
