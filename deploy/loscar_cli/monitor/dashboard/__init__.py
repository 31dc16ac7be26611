"""A page that shows a running server to a browser: read-only, self-contained, served by the server's own process.

app.py        one look a second at the run
history.py    what was seen, as far back as the page shows it
http.py       the page over HTTP, and who may see it
page.html, page.js, page.css    what the browser gets
"""
