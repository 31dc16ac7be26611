"""A read-only web dashboard, served by the parameter server's own process.

- `app`: samples the run's status once per second.
- `history`: keeps a bounded history of the samples.
- `http`: serves the page and checks the token.
- page.html, page.js, page.css: the page, which loads no external resources. `loscar report` saves it as one file.
"""
