"""A read-only web dashboard, served by the parameter server's own process.

- `app`: samples the run's status once per second.
- `assets`: reads the page's files, and embeds them in a single file for a report.
- `history`: keeps a bounded history of the samples.
- `http`: serves the page and checks the token.
- `link`: saves and prints the link that contains the token.
- page.html, page.js, page.css: the page, which loads no external resources. `loscar report` saves it as one file.
- charts.js, charts.css: charts that know nothing about runs, for any page. They need uPlot, which is in vendor/.
"""
