"use strict";
/** Fills the report of `loscar loadtest` from the result that is embedded in the page. */
{
  const { el, lines, formatNumber, formatSeconds } = charts;
  const byId = (id) => document.getElementById(id);
  const result = JSON.parse(byId("saved-state").textContent);
  const { stages, history } = result;

  document.title = `${result.verdict} · ${document.title}`;
  byId("verdict").append(result.headline);
  byId("verdict").classList.add(result.verdict);
  byId("details").append(...result.lines.map((line) => el("p", {}, line)));
  byId("headings").append(...result.headings.map((heading) => el("th", { scope: "col" }, heading)));
  byId("rows").append(...result.rows.map((row) => el("tr", { class: row.verdict?.toLowerCase() ?? "muted" },
    ...result.headings.map((heading) => el("td", { "data-label": heading }, row[heading] ?? "")))));

  const addChart = (title, x, format, series) => {
    const card = el("div", { class: "card" }, el("h2", {}, `${title} `, el("span", { class: "muted" }, `by ${x.name}`)));
    byId("charts").append(card);
    lines(card, { title, x, y: { format, startsAtZero: true }, series });
  };
  const time = { name: "time", format: formatSeconds };
  const workers = { name: "workers", format: formatNumber, steps: [1, 2, 4, 8, 16, 32, 64, 128, 256] };
  const percent = (fraction) => `${formatNumber(100 * fraction)}%`;
  const overTime = (curves = {}) => Object.entries(curves).map(([name, points]) => ({ name, points }));
  const byStage = (name, read) => ({ name, points: stages.map((stage) => [stage.workers, read(stage) ?? null]) });
  const byKey = (field, read = (value) => value) =>
    Object.keys(stages.at(-1)?.[field] ?? {}).map((name) => byStage(name, (stage) => read(stage[field][name])));

  addChart("Median round of each link", time, formatSeconds, overTime(history.rounds));
  addChart("Workers", time, formatNumber, overTime(history.workers));
  addChart("Round time", workers, formatSeconds, [...byKey("round_s"), byStage("limit", () => result.options.limit_s)]);
  addChart("Time per round, partly in parallel", workers, formatSeconds, byKey("busy_s"));
  addChart("Idle time on each link", workers, percent, byKey("links", (link) => link?.idle_fraction));
  addChart("Use of one core", workers, percent, [
    byStage("server", (stage) => stage.server_cpu),
    byStage("load generator", (stage) => stage.generator_cpu),
  ]);
}
