"""The first rank's part in a run that splits a script's work: its assignments, reports and scaling."""
