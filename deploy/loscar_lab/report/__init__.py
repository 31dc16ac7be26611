"""`loscar report`: plots and HTML reports of finished runs."""
