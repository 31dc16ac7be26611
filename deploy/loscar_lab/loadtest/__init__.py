"""`loscar loadtest`: measures a server under many synthetic workers."""
