"use strict";
/** Fills the comparison of `loscar report` from the runs that are embedded in the page. Their texts are untrusted. */
{
  const { el, lines, formatNumber, formatSeconds } = charts;
  const byId = (id) => document.getElementById(id);
  const { headings, runs } = JSON.parse(byId("saved-state").textContent);

  byId("headings").append(...headings.map((heading) => el("th", { scope: "col" }, heading)));
  byId("rows").append(...runs.map(({ cells: [name, ...cells] }) => el("tr", {},
    el("th", { scope: "row" }, name), ...cells.map((cell, i) => el("td", { "data-label": headings[i + 1] }, cell)))));

  const axes = [{ name: "step", format: formatNumber, column: 1 }, { name: "time", format: formatSeconds, column: 0 }];
  for (const [title, field] of [["Training loss", "losses"], ["Validation loss", "validation_losses"]]) {
    if (field !== "losses" && runs.every((run) => !run[field].length)) continue;
    for (const x of axes) {
      // A restart repeats steps, and a chart needs one value for each position, in order.
      const toPoints = (run) => [...new Map(run[field].map((p) => [p[x.column], p[2]]))].sort((a, b) => a[0] - b[0]);
      const card = el("div", { class: "card" }, el("h2", {}, `${title} `, el("span", { class: "muted" }, `by ${x.name}`)));
      byId("charts").append(card);
      const series = runs.map((run) => ({ name: run.name, points: toPoints(run), hasEnded: true }));
      lines(card, { title, x, y: { format: formatNumber, allowsLog: true }, series });
    }
  }
}
