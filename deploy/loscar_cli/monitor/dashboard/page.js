"use strict";
(() => {
  const $ = (id) => document.getElementById(id);
  const SVG = "http://www.w3.org/2000/svg";
  const MAX_EVENTS_SHOWN = 30;
  const MAX_EVENTS = 500;
  const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");
  const pollIntervalMs = () => (reducedMotion.matches ? 5000 : 1000);

  /** The final state of a recorded run if `loscar report` has saved this page, and null on a live dashboard. */
  const saved = $("saved-state") && JSON.parse($("saved-state").textContent);

  // --- State ---

  const state = { instance: "", sample: 0, reply: null, losses: new Map(), validation: [], rounds: [], events: [] };

  function resetState(instance) {
    Object.assign(state, { instance, sample: 0, reply: null, losses: new Map(), validation: [], rounds: [], events: [] });
  }

  /** Merge a server update into the state. Return its events, or null for the first update, which is all history. */
  function applyUpdate(reply) {
    const first = state.sample === 0;
    state.reply = reply;
    state.sample = reply.sample;
    const curves = Object.entries(reply.losses);
    state.losses = new Map(curves.map(([name, points]) => [name, (state.losses.get(name) || []).concat(points)]));
    state.validation.push(...reply.validation_losses);
    state.rounds.push(...reply.round_times);
    const events = reply.events.map(([sample, time, text]) => ({ key: `${sample} ${time} ${text}`, time, text }));
    state.events = state.events.concat(events).slice(-MAX_EVENTS);
    return first ? null : events;
  }

  // --- Polling ---

  let token = saved ? "" : takeTokenFromUrl() || sessionStorage.getItem("loscar-token") || "";
  let timer = 0;
  let paused = false;
  let polling = false;
  let lastReplyMs = 0;

  function takeTokenFromUrl() {
    const urlToken = new URLSearchParams(location.hash.slice(1)).get("token");
    if (urlToken !== null) history.replaceState(null, "", location.pathname);
    return urlToken;
  }

  async function poll() {
    clearTimeout(timer);
    if (saved || polling || paused || document.hidden) return;
    polling = true;
    try {
      await pollOnce();
    } finally {
      polling = false;
    }
    clearTimeout(timer);
    if ($("login").hidden) timer = setTimeout(poll, pollIntervalMs());
  }

  async function pollOnce() {
    const headers = token ? { Authorization: `Bearer ${token}` } : {};
    try {
      const response = await fetch(`state.json?since=${state.sample}`, { headers, signal: AbortSignal.timeout(10000) });
      const rejection = response.status === 401 ? await response.text() : "";
      if (paused) return;
      if (rejection) return showLogin(rejection);
      if (!response.ok) throw new Error(`the server returned status ${response.status}`);
      const reply = await response.json();
      if (paused) return;
      if (reply.instance !== state.instance && state.sample > 0) {
        resetState(reply.instance);
        return pollOnce();
      }
      state.instance = reply.instance;
      lastReplyMs = Date.now();
      if (token) sessionStorage.setItem("loscar-token", token);
      const newEvents = applyUpdate(reply);
      show();
      if (newEvents) announce(...newEvents.map((e) => e.text));
      setConnectionStatus(reducedMotion.matches ? "live, every 5 s" : "live, every second", false);
    } catch (error) {
      if (paused) return;
      const since = lastReplyMs ? ` Showing data from ${formatClock(lastReplyMs / 1000)}.` : "";
      if (runFinished()) setConnectionStatus(`The run has finished and its server has stopped.${since}`, false);
      else setConnectionStatus(`No response from the server.${since} Retrying.`, true);
    }
  }

  function setConnectionStatus(text, bad) {
    const line = $("connection");
    if (bad && !line.classList.contains("bad")) announce(text);
    if (!bad && line.classList.contains("bad")) announce("The server is responding again.");
    line.className = bad ? "bad" : "muted";
    setText(line, text);
  }

  function showLogin(rejection) {
    const wrong = token !== "";
    token = "";
    sessionStorage.removeItem("loscar-token");
    $("page").hidden = $("pause").hidden = true;
    $("login").hidden = false;
    setText($("login-error"), wrong ? rejection.trim() : "");
    setConnectionStatus("a token is needed", false);
    $("token").focus();
  }

  $("login").addEventListener("submit", (event) => {
    event.preventDefault();
    token = $("token").value.trim().replace(/^loscar:.*\/[^.]*\./, ""); // A join URL ends with its token.
    $("token").value = "";
    $("login").hidden = true;
    resetState("");
    poll();
  });
  $("pause").addEventListener("click", () => {
    paused = !paused;
    $("pause").setAttribute("aria-pressed", String(paused));
    setText($("pause"), paused ? "Resume updates" : "Pause updates");
    if (paused) {
      clearTimeout(timer);
      setConnectionStatus(`paused at ${formatClock(lastReplyMs / 1000)}`, false);
    } else poll();
  });
  document.addEventListener("visibilitychange", () => document.hidden || poll());
  addEventListener("hashchange", () => {
    const urlToken = takeTokenFromUrl();
    if (urlToken) {
      token = urlToken;
      resetState("");
      poll();
    }
  });

  // --- Formatting ---

  const pad = (n) => String(n).padStart(2, "0");
  const formatClock = (s) => {
    if (saved) return time(Math.max(0, s)); // A recorded run has run times instead of clock times.
    const t = new Date(s * 1000);
    return `${pad(t.getHours())}:${pad(t.getMinutes())}:${pad(t.getSeconds())}`;
  };
  /** Format a run time in seconds as 2:05 or 1:02:05. */
  const time = (s) => {
    const [h, m] = [Math.floor(Math.round(s) / 3600), Math.floor(Math.round(s) / 60) % 60];
    return `${h ? `${h}:${pad(m)}` : m}:${pad(Math.round(s) % 60)}`;
  };
  const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
  const byName = (a, b) => a.localeCompare(b, "en", { numeric: true });

  // --- Screen reader announcements ---

  const pendingAnnouncements = [];
  let quietUntil = 0;

  function announce(...texts) {
    pendingAnnouncements.push(...texts);
    flushAnnouncements();
  }

  /** Announce at most three events every five seconds, because a screen reader reads out the entire text. */
  function flushAnnouncements() {
    if (!pendingAnnouncements.length) return;
    const wait = quietUntil - Date.now();
    if (wait > 0) {
      setTimeout(flushAnnouncements, wait + 10);
      return;
    }
    quietUntil = Date.now() + 5000;
    const items = pendingAnnouncements.splice(0);
    const more = items.length > 3 ? `; and ${items.length - 3} more events` : "";
    $("announce").textContent = items.slice(0, 3).join("; ") + more;
  }

  // --- DOM helpers ---

  function setText(element, text) {
    if (element.textContent !== text) element.textContent = text;
  }

  /** Create an HTML or SVG element. */
  function el(tag, attributes = {}, ...children) {
    const svg = ["svg", "path", "line", "text", "polyline"].includes(tag);
    const element = svg ? document.createElementNS(SVG, tag) : document.createElement(tag);
    for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
    element.append(...children);
    return element;
  }

  /** Give `parent` one child per key, in order, calling `build` only for new keys. Return a map from key to child. */
  function syncChildren(parent, keys, build) {
    const children = parent.childrenByKey || (parent.childrenByKey = new Map());
    for (const [key, element] of children) {
      if (!keys.includes(key)) {
        element.remove();
        children.delete(key);
      }
    }
    keys.forEach((key, i) => {
      let element = children.get(key);
      if (!element) children.set(key, (element = build(key)));
      if (parent.children[i] !== element) parent.insertBefore(element, parent.children[i] || null);
    });
    return children;
  }

  // --- Page sections ---

  function show() {
    $("login").hidden = true;
    $("page").hidden = false;
    $("pause").hidden = saved !== null;
    const { run } = state.reply;
    document.title = `${run.phase}${run.done === null ? "" : ` · ${Math.floor(100 * run.done)}%`} · LOSCAR`;
    setText($("run-id"), run.name);
    $("progress").hidden = run.done === null;
    $("progress").value = run.done || 0;
    showSummary();
    showTiles($("run-details"), state.reply.details);
    showWarnings();
    for (const part of document.querySelectorAll(".work")) part.hidden = !state.losses.size;
    showValidationLosses();
    showRoundTimes();
    showLosses();
    showWorkers();
    showEvents();
  }

  /** Show the phase and the run time in the header, and the other values of the summary as large tiles. */
  function showSummary() {
    const { phase, "run time": runTime, ...tiles } = state.reply.summary;
    setText($("phase"), [phase, runTime].filter(Boolean).join(" · "));
    showTiles($("headline"), { ...saved?.report.tiles, ...tiles });
    $("gain").hidden = !state.reply.gain;
    setText($("gain"), state.reply.gain);
  }

  function showTiles(list, tiles) {
    const elements = syncChildren(list, Object.keys(tiles), (name) => el("div", {}, el("dt", {}, name), el("dd")));
    for (const [name, text] of Object.entries(tiles)) setText(elements.get(name).lastChild, text);
  }

  function showWarnings() {
    const { warnings } = state.reply;
    $("warnings").hidden = !warnings.length;
    syncChildren($("warnings"), warnings, (text) => el("li", {}, `Warning: ${text}.`));
  }

  const runFinished = () => state.reply !== null && state.reply.run.phase === "finished";

  // --- Charts ---

  /** SVG paths of the curve markers: circle, square, triangle, diamond, inverted triangle and cross. */
  const MARKERS = [
    "M-4 0a4 4 0 1 0 8 0a4 4 0 1 0-8 0z", "M-3.5-3.5h7v7h-7z", "M0-4.5 4.5 3.5h-9z", "M0-5 5 0 0 5-5 0z",
    "M0 4.5 4.5-3.5h-9z", "M-4-4 4 4M4-4-4 4",
  ];
  const MARKERS_PER_CURVE = 5;

  const marker = (number, x, y) =>
    el("path", { class: `marker c${number % 6}`, d: MARKERS[number % 6], transform: `translate(${x} ${y})` });

  const SECONDS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14400, 43200, 86400];

  /** Return about `count` round tick values from `low` to `high`. With `seconds`, use round durations. */
  function ticks(low, high, count, seconds) {
    const rough = (high - low) / count || 1;
    const unit = 10 ** Math.floor(Math.log10(rough));
    const usual = [1, 2, 5, 10].map((f) => f * unit).find((s) => s >= rough);
    const step = (seconds && SECONDS.find((s) => s >= rough)) || usual;
    const items = [];
    for (let v = Math.ceil(low / step) * step; v <= high + step * 1e-6; v += step) items.push(v);
    return items;
  }

  /** Return ticks for a logarithmic axis: 1, 2 and 5 times each power of ten, or only the powers for a wide range. */
  function logTicks(low, high) {
    const [first, last] = [Math.floor(Math.log10(low)), Math.ceil(Math.log10(high))];
    const factors = last - first > 3 ? [1] : [1, 2, 5];
    const items = [];
    for (let e = first; e <= last; e++) for (const f of factors) items.push(f * 10 ** e);
    return items.filter((v) => v >= low && v <= high);
  }

  /** Draw series of [x, y, segment] points with a legend. The pointer and the arrow keys move a cursor over them. */
  function chart(container, label, series) {
    let view = container.view;
    if (!view) {
      view = container.view = {
        svg: el("svg", { tabindex: "0", role: "img" }), read: el("p", { class: "readout muted" }), key: el("ul"), at: null,
      };
      container.append(view.svg, view.read, view.key);
      const move = (event) => {
        const box = view.svg.getBoundingClientRect();
        view.at = view.back ? view.back(event.clientX - box.left) : null;
        container.draw();
      };
      view.svg.addEventListener("pointermove", move);
      view.svg.addEventListener("pointerdown", move);
      for (const away of ["pointerleave", "blur"]) view.svg.addEventListener(away, () => { view.at = null; container.draw(); });
      view.svg.addEventListener("keydown", (event) => {
        const [low, high] = view.range || [0, 1];
        const step = (high - low) / 40;
        const at = view.at === null ? high : view.at;
        const to = { ArrowLeft: at - step, ArrowRight: at + step, Home: low, End: high }[event.key];
        if (to === undefined) return;
        event.preventDefault();
        view.at = Math.min(high, Math.max(low, to));
        container.draw();
      });
    }
    container.draw = () => drawChart(view, label, series);
    container.draw();
  }

  function drawChart(view, label, series) {
    const { svg } = view;
    // Number each series once, so that it keeps its color, dash pattern and marker between updates.
    view.numbers = view.numbers || new Map();
    for (const s of series) if (!view.numbers.has(s.name)) view.numbers.set(s.name, view.numbers.size);
    const number = (name) => view.numbers.get(name);
    const curveClass = (name) => `curve c${number(name) % 6} d${number(name) % 4}`;
    const width = svg.clientWidth || 300;
    const height = svg.clientHeight || 240;
    const drawn = series.filter((s) => s.points.length);
    svg.setAttribute("viewBox", `0 0 ${width} ${height}`);
    const all = drawn.flatMap((s) => s.points);
    if (!all.length) {
      const text = "waiting for the workers' first reports";
      svg.replaceChildren(el("text", { x: width / 2, y: height / 2, "text-anchor": "middle" }, text));
      svg.setAttribute("aria-label", `${label}: nothing yet`);
      view.key.replaceChildren();
      view.key.childrenByKey = null;
      view.back = null;
      setText(view.read, "");
      return;
    }
    const xs = all.map((p) => p[0]);
    const ys = all.map((p) => p[1]);
    const minOf = (values) => values.reduce((a, b) => Math.min(a, b));
    const maxOf = (values) => values.reduce((a, b) => Math.max(a, b));
    const [x0, x1] = [minOf(xs), Math.max(maxOf(xs), minOf(xs) + 1)];
    const bottom = minOf(ys);
    const top = Math.max(maxOf(ys), bottom + Math.abs(bottom) * 0.04 + 1e-9); // Labels have only three digits.
    const margin = (top - bottom) * 0.05;
    const log = minOf(ys) > 0 && top > 10 * bottom;
    const [y0, y1] = log ? [bottom / 1.15, top * 1.15] : [bottom - margin, top + margin];
    const lines = log ? logTicks(y0, y1) : ticks(y0, y1, 4);
    const texts = lines.map((v) => compact.format(Number(v.toPrecision(6))));
    const box = { left: 14 + 7 * maxOf(texts.map((t) => t.length)), right: width - 16, top: 10, bottom: height - 24 };
    const x = (v) => box.left + ((v - x0) / (x1 - x0)) * (box.right - box.left);
    const up = (v) => (log ? Math.log(v / y0) / Math.log(y1 / y0) : (v - y0) / (y1 - y0));
    const y = (v) => box.bottom - up(v) * (box.bottom - box.top);
    view.range = [x0, x1];
    view.back = (px) => Math.min(x1, Math.max(x0, x0 + ((px - box.left) / (box.right - box.left)) * (x1 - x0)));
    const items = [];
    lines.forEach((v, i) => {
      items.push(el("line", { class: "grid", x1: box.left, x2: box.right, y1: y(v), y2: y(v) }));
      items.push(el("text", { x: box.left - 6, y: y(v) + 4, "text-anchor": "end" }, texts[i]));
    });
    for (const v of ticks(x0, x1, Math.max(2, Math.floor(width / 110)), true)) {
      items.push(el("text", { x: x(v), y: height - 6, "text-anchor": "middle" }, time(v)));
    }
    for (const s of drawn) {
      for (const segment of new Set(s.points.map((p) => p[2]))) {
        const points = s.points.filter((p) => p[2] === segment);
        const line = points.map((p) => `${x(p[0]).toFixed(1)},${y(p[1]).toFixed(1)}`).join(" ");
        items.push(el("polyline", { class: curveClass(s.name), points: line }));
      }
    }
    for (const s of drawn) {
      const last = s.points.length - 1;
      const every = Math.ceil(s.points.length / MARKERS_PER_CURVE);
      const shift = Math.floor(((number(s.name) % 6) * every) / 6);
      s.points.forEach((p, i) => {
        if (i === last || i % every === shift) items.push(marker(number(s.name), x(p[0]), y(p[1])));
      });
    }
    if (view.at !== null) {
      items.push(el("line", { class: "cursor", x1: x(view.at), x2: x(view.at), y1: box.top, y2: box.bottom }));
    }
    svg.replaceChildren(...items);
    const latest = drawn.slice(0, 8).map((s) => `${s.name} ${compact.format(s.points.at(-1)[1])}`).join(", ");
    svg.setAttribute("aria-label", `${label}${log ? ", logarithmic" : ""}. Latest: ${latest}. Arrow keys read earlier values.`);
    const near = (s) => s.points.reduce((a, b) => (Math.abs(b[0] - view.at) < Math.abs(a[0] - view.at) ? b : a));
    const values = (s) => `${s.name} ${compact.format((view.at === null ? s.points.at(-1) : near(s))[1])}`;
    const hint = "Point at the chart, or use the arrow keys on it, to read values.";
    const more = drawn.length > 6 ? ", …" : "";
    setText(view.read, view.at === null ? hint
      : `${time(view.at)}: ${drawn.slice(0, 6).map(values).join(", ")}${more}`);
    const focused = document.activeElement === svg && view.at !== null;
    view.read.setAttribute("aria-live", focused ? "polite" : "off");
    const key = syncChildren(view.key, drawn.map((s) => s.name), (name) => el("li", {},
      el("svg", { viewBox: "0 0 36 12", "aria-hidden": "true" },
        el("line", { class: curveClass(name), x1: 0, x2: 36, y1: 6, y2: 6 }), marker(number(name), 18, 6)), el("span")));
    for (const s of drawn) setText(key.get(s.name).lastChild, `${s.name} ${compact.format(s.points.at(-1)[1])}${s.note || ""}`);
  }

  function showValidationLosses() {
    const series = [
      { name: "validation loss", points: state.validation.map((p) => [p[1], p[2]]) },
      { name: "test loss", points: saved ? saved.report.test_losses : [] },
    ];
    $("validation-card").hidden = !series.some((s) => s.points.length);
    if (!$("validation-card").hidden) chart($("validation"), "Validation loss over run time", series);
  }

  function showRoundTimes() {
    const series = [{ name: "seconds per round", points: state.rounds.map((p) => [p[1], p[2]]) }];
    $("rounds-card").hidden = !state.rounds.length;
    if (state.rounds.length) chart($("rounds"), "Round time over run time", series);
  }

  function showLosses() {
    const note = (name) => (runFinished() || state.reply.members.some((m) => m.name === name) ? "" : " (left)");
    const segment = (name, sample) => (state.reply.gaps[name] || []).filter((gap) => gap <= sample).length;
    const series = [...state.losses]
      .map(([name, points]) => ({ name, points: points.map((p) => [p[1], p[2], segment(name, p[0])]), note: note(name) }))
      .sort((a, b) => byName(a.name, b.name));
    chart($("loss"), "Training loss by worker over run time", series);
  }

  function showWorkers() {
    const { columns, num_summary_columns: split, members, hidden } = state.reply;
    showTable($("workers"), 0, split);
    showTable($("links"), split, columns.length);
    $("no-workers").hidden = members.length > 0;
    $("workers-note").hidden = !members.length;
    $("hidden-workers").hidden = !hidden;
    setText($("hidden-workers"), `${hidden} more workers are not shown.`);
  }

  /** Fill `table` with the columns from `start` up to `end`. */
  function showTable(table, start, end) {
    const headings = state.reply.columns.slice(start, end);
    const members = [...state.reply.members].sort((a, b) => byName(a.name, b.name));
    syncChildren(table.tHead.rows[0], ["worker", ...headings], (name) =>
      el("th", { scope: "col", role: "columnheader" }, name));
    const rows = syncChildren(table.tBodies[0], members.map((m) => m.name), (name) =>
      el("tr", { role: "row" }, el("th", { scope: "row", role: "rowheader" }, name),
        ...headings.map((heading) => el("td", { role: "cell", "data-label": heading }, el("span")))));
    for (const m of members) {
      const cells = rows.get(m.name).children;
      m.cells.slice(start, end).forEach((text, i) => setText(cells[i + 1].firstChild, text));
    }
    table.parentElement.hidden = !members.length;
  }

  function showEvents() {
    const shown = state.events.slice(-MAX_EVENTS_SHOWN).reverse();
    syncChildren($("events"), shown.map((e) => e.key), (key) => {
      const e = shown.find((event) => event.key === key);
      const text = el("span", {}, e.text);
      const datetime = saved ? `${Math.round(Math.max(0, e.time))}s` : new Date(e.time * 1000).toISOString();
      return el("li", {}, el("time", { datetime }, formatClock(e.time)), text);
    });
    const older = state.events.length - shown.length;
    $("older").hidden = older <= 0;
    setText($("older"), `${older} older events are not shown; loscar server --event-log keeps all of them in a file.`);
  }

  let resizeFrame = 0;
  addEventListener("resize", () => {
    cancelAnimationFrame(resizeFrame);
    resizeFrame = requestAnimationFrame(() => state.reply && !$("page").hidden && show());
  });
  if (saved) {
    applyUpdate(saved);
    show();
    setConnectionStatus(saved.report.note, false);
  } else poll();
})();
