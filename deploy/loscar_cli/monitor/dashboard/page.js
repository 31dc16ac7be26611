"use strict";
(() => {
  const $ = (id) => document.getElementById(id);
  const { el, formatNumber, formatSeconds } = charts;
  const MAX_EVENTS_SHOWN = 30;
  const MAX_EVENTS = 500;
  const MIN_SOCKET_AGE_MS = 1000;
  const MAX_TIMELINE_ROWS = 8;
  const MAX_EXCERPT_SPANS = 120;
  const MAX_CLOCK_JITTER_S = 0.1;
  const MIN_TRAFFIC_INTERVAL_S = 1.5;
  /** In the order of `Activity` in loscar_core/protocol/timeline.py. */
  const ACTIVITIES = [
    { name: "computing", color: "--blue" },
    { name: "skipping", color: "--gray" },
    { name: "synchronizing", color: "--text" },
    { name: "waiting", color: "--red" },
    { name: "update in flight", color: "--amber", overlaps: true },
  ];
  const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");
  const MAX_WORKERS_FOR_FAST_UPDATES = 32; // Drawing more curves every second would keep the browser busy.
  const updatesSlowly = () => reducedMotion.matches || state.losses.size > MAX_WORKERS_FOR_FAST_UPDATES;
  const pollIntervalMs = () => (updatesSlowly() ? 5000 : 1000);

  /** The final state of a recorded run if `loscar report` has saved this page, and null on a live dashboard. */
  const saved = $("saved-state") && JSON.parse($("saved-state").textContent);

  // --- State ---

  const state = {};
  resetState("");

  function resetState(instance) {
    const curves = { losses: new Map(), links: new Map(), validation: [], rounds: [] };
    Object.assign(state, { instance, sample: 0, reply: null, spans: [], excerpt: null, events: [] }, curves);
  }

  /** Merge a server update into the state. Return its events, or null for the first update, which is all history. */
  function applyUpdate(reply) {
    const first = state.sample === 0;
    state.reply = reply;
    state.sample = reply.sample;
    for (const key of ["losses", "links"]) {
      const curves = Object.entries(reply[key]);
      state[key] = new Map(curves.map(([name, points]) => [name, (state[key].get(name) || []).concat(points)]));
    }
    const spans = reply.spans.map(([, name, kind, start, end]) => ({ name, kind: ACTIVITIES[kind], start, end }));
    state.spans = state.spans.concat(spans.filter((span) => span.kind)).slice(-reply.timeline.max_spans);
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
  let listener = null;
  /** What the server has sent when it stopped, until another server replies. */
  let lastState = null;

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
    if (/[^ -~]/.test(token)) return showLogin("wrong token"); // A header cannot even hold it.
    if (lastState && lastState !== state.reply) showLastState();
    const headers = token ? { Authorization: `Bearer ${token}` } : {};
    try {
      const response = await fetch(`state.json?since=${state.sample}`, { headers, signal: AbortSignal.timeout(10000) });
      const rejection = response.status === 401 ? await response.text() : "";
      if (paused) return;
      if (rejection) return showLogin(rejection);
      if (!response.ok) throw new Error(`the server returned status ${response.status}`);
      const reply = await response.json();
      if (paused || reply.instance === lastState?.instance) return;
      lastState = null;
      listenForLastState();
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
      setConnectionStatus(updatesSlowly() ? "live, every 5 s" : "live, every second", false);
    } catch (error) {
      if (paused) return;
      showMissingServer();
    }
  }

  function showMissingServer() {
    const since = lastReplyMs ? ` Showing data from ${formatClock(lastReplyMs / 1000)}.` : "";
    const report = "If the run has a directory, its report.html shows how it ended.";
    if (state.reply?.run.state === "finished") setConnectionStatus(`The run has finished and its server has stopped.${since}`, false);
    else if (lastState) setConnectionStatus(`The server has stopped.${since}`, false);
    else setConnectionStatus(`No response from the server.${since} Retrying. ${report}`, true);
  }

  /** Wait for the message with which the server stops. Unlike a timer, a socket also wakes a hidden page at once. */
  function listenForLastState() {
    if (listener) return;
    const socket = (listener = new WebSocket(new URL("last-state", location.href).href.replace(/^http/, "ws")));
    let openedMs = Infinity;
    socket.onopen = () => {
      openedMs = Date.now();
      socket.send(`Bearer ${token}`);
    };
    socket.onmessage = (message) => {
      lastState = JSON.parse(message.data);
      socket.close();
      if (!paused) showLastState();
    };
    // The server limits the age of connections. After any other end, the next reply opens a new socket.
    socket.onclose = () => {
      listener = null;
      if (!lastState && Date.now() > openedMs + MIN_SOCKET_AGE_MS) listenForLastState();
    };
  }

  function showLastState() {
    resetState(lastState.instance);
    applyUpdate(lastState);
    lastReplyMs = Date.now();
    show();
    announce($("phase").textContent);
    showMissingServer();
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
    token = $("token").value.trim().replace(/^loscar:.*\/[^.]*\.|^http.*#token=/, ""); // Both URLs end with a token.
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
  /** A report, and the events of a run's earlier servers, have run times instead of Unix times. */
  const isRunTime = (s) => s < 1e9;
  const formatClock = (s) => {
    if (isRunTime(s)) return time(Math.max(0, s));
    const t = new Date(s * 1000);
    return `${pad(t.getHours())}:${pad(t.getMinutes())}:${pad(t.getSeconds())}`;
  };
  /** Format a run time in seconds as 2:05 or 1:02:05. */
  const time = (s) => {
    const [h, m] = [Math.floor(Math.round(s) / 3600), Math.floor(Math.round(s) / 60) % 60];
    return `${h ? `${h}:${pad(m)}` : m}:${pad(Math.round(s) % 60)}`;
  };
  const formatRate = (bytesPerSecond) => {
    const power = Math.min(3, Math.floor(Math.log10(Math.max(1, bytesPerSecond)) / 3));
    return `${formatNumber(bytesPerSecond / 1000 ** power)} ${["B", "kB", "MB", "GB"][power]}/s`;
  };
  const isMain = (name) => name === state.reply.main_worker;
  const workerLabel = (name, note) => {
    const notes = [isMain(name) && "main", note].filter(Boolean);
    return notes.length ? `${name} (${notes.join(", ")})` : name;
  };
  const collator = new Intl.Collator("en", { numeric: true });
  const byName = (a, b) => isMain(b) - isMain(a) || collator.compare(a, b);
  const sortedMembers = () => [...state.reply.members].sort((a, b) => byName(a.name, b.name));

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
    document.title = `${run.state}${run.done === null ? "" : ` · ${Math.floor(100 * run.done)}%`} · LOSCAR`;
    setText($("run-id"), run.name);
    $("progress").hidden = run.done === null;
    $("progress").value = run.done || 0;
    for (const id of ["phase", "progress"]) $(id).classList.toggle("bad", run.is_failure);
    showSummary();
    showTiles($("run-details"), state.reply.details);
    showWarnings();
    showHosts();
    for (const part of document.querySelectorAll(".work")) part.hidden = !state.losses.size;
    showValidationLosses();
    showRoundTimes();
    showTimes();
    showTimeline();
    showWorkerCurves();
    showWorkers();
    showEvents();
  }

  /** Show the phase and the run time in the header, and the other values of the summary as large tiles. */
  function showSummary() {
    const { phase, "run time": runTime, ...tiles } = state.reply.summary;
    setText($("phase"), [phase, runTime].filter(Boolean).join(" · "));
    showTiles($("headline"), { ...saved?.report.tiles, ...tiles });
    const shares = state.reply.shares.length > 1 ? state.reply.shares : [];
    $("gain-card").hidden = !state.reply.gain && !shares.length;
    setText($("gain"), state.reply.gain);
    showTable($("shares"), state.reply.share_columns, shares);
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

  function showHosts() {
    const { hosts } = state.reply;
    $("hosts-card").hidden = !hosts.length;
    const rows = syncChildren($("hosts"), hosts.map((host) => host.name), () => el("li", {}, el("b"), el("span"), el("span")));
    for (const host of hosts) {
      const cells = rows.get(host.name).children;
      [workerLabel(host.name), host.state, host.reason].forEach((text, i) => setText(cells[i], text));
      cells[1].className = host.reason ? "bad" : "";
    }
  }

  const runStopped = () => state.reply.run.is_stopped;

  // --- Charts ---

  const RUN_TIME_AXIS = {
    name: "run time",
    format: time,
    steps: [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14400, 43200, 86400, 604800, 2592000],
  };
  const STEP_AXIS = {
    name: "step",
    prefix: "step ",
    format: (step) => Math.round(step).toLocaleString("en"),
    steps: Array.from({ length: 10 }, (_, power) => [1, 2, 5].map((digit) => digit * 10 ** power)).flat(),
  };
  const LOSS_AXIS = { format: formatNumber, allowsLog: true };
  const SECONDS_AXIS = { format: formatSeconds, startsAtZero: true };
  const RATE_AXIS = { format: formatRate, startsAtZero: true };

  const showCurves = (id, title, y, series) => charts.lines($(id), { title, x: RUN_TIME_AXIS, y, series });

  const showsSteps = () => $("loss-axis").value === STEP_AXIS.name;
  $("loss-axis").addEventListener("change", () => {
    charts.resetZoom($("loss"));
    charts.resetZoom($("validation"));
    show();
  });

  /** Turn points [sample, run time, loss, step] into points [sample, x, loss] for the selected axis. */
  const onLossAxis = (points) => points.map(([sample, seconds, loss, step]) => [sample, showsSteps() ? step : seconds, loss]);

  function showLosses(id, title, series) {
    const ascending = series.map((s) => ({ ...s, points: dropSuperseded(s.points) }));
    charts.lines($(id), { title, x: showsSteps() ? STEP_AXIS : RUN_TIME_AXIS, y: LOSS_AXIS, series: ascending });
  }

  /** Keep only the latest points [x, y] where x repeats, as the steps do when a run resumes from a checkpoint. */
  function dropSuperseded(points) {
    const kept = [];
    for (const point of points) {
      while (kept.length && kept.at(-1)[0] >= point[0]) kept.pop();
      kept.push(point);
    }
    return kept;
  }

  function showTimes() {
    const rows = sortedMembers()
      .filter((member) => member.times[0] + member.times[1] > 0) // Not every client measures its time.
      .map((member) => ({ name: workerLabel(member.name), values: member.times }));
    const kinds = ACTIVITIES.filter((kind) => !kind.overlaps);
    $("times-card").hidden = !rows.length;
    charts.shares($("times"), { title: "Time of each worker", kinds, rows, format: formatSeconds });
  }

  /** Show the recording period that the slider selects, or else the latest one that all workers have reported. */
  function showTimeline() {
    const periodOf = (span) => Math.floor(span.end / state.reply.timeline.period_s);
    const threadSpans = state.spans.filter((span) => !span.kind.overlaps);
    const periods = [...new Set(threadSpans.map(periodOf))].sort((a, b) => a - b);
    $("timeline-card").hidden = !periods.length;
    if (!periods.length) return;

    // The newest period of a live run is incomplete, and that of a finished run shows mostly its end.
    const usual = periods.at(-2) ?? periods[0];
    const period = periods.includes(state.excerpt) ? state.excerpt : usual;
    const slider = $("excerpt");
    slider.max = periods.indexOf(saved || runStopped() ? periods.at(-1) : usual);
    slider.value = periods.indexOf(period);
    slider.setAttribute("aria-valuetext", time(period * state.reply.timeline.period_s));
    slider.oninput = () => {
      state.excerpt = periods[slider.value] === usual ? null : periods[slider.value];
      charts.resetZoom($("timeline"));
      showTimeline();
    };

    // A worker with shorter steps records a shorter stretch. Show the shortest, unless it is an outlier.
    const length = ([start, end]) => end - start;
    const namesIn = (spans) => [...new Set(spans.map((span) => span.name))].sort(byName).slice(0, MAX_TIMELINE_ROWS);
    const stretches = namesIn(threadSpans.filter((span) => periodOf(span) === period))
      .map((name) => lastStretch(threadSpans.filter((span) => span.name === name && periodOf(span) <= period)))
      .sort((a, b) => length(a) - length(b));
    const median = stretches[Math.floor((stretches.length - 1) / 2)];
    const range = stretches.find((stretch) => length(stretch) >= length(median) / 2);
    const visible = state.spans.filter((span) => span.end >= range[0] && span.start <= range[1]);
    const rows = namesIn(visible).map((name) => ({ name: workerLabel(name), spans: visible.filter((s) => s.name === name) }));
    charts.timeline($("timeline"), { title: "Timeline of each worker", kinds: ACTIVITIES, rows, range });
  }

  /** Return the start and end of the last spans that follow each other without a pause of the recording. */
  function lastStretch(allSpans) {
    const spans = allSpans.slice(-MAX_EXCERPT_SPANS);
    const first = spans.findLast((span, i) => i === 0 || Math.abs(span.start - spans[i - 1].end) > MAX_CLOCK_JITTER_S);
    return [first.start, Math.max(spans.at(-1).end, first.start + 0.001)];
  }

  function showValidationLosses() {
    const testLosses = (saved?.report.test_losses ?? []).map((point) => [0, ...point]); // They have no sample number.
    const series = Object.entries({ "validation loss": state.validation, "test loss": testLosses })
      .map(([name, points]) => ({ name, points: onLossAxis(points).map((point) => point.slice(1)) }));
    setText($("validation-axis"), `by ${$("loss-axis").value}`);
    $("validation-card").hidden = !series.some((s) => s.points.length);
    showLosses("validation", "Validation loss", series);
  }

  function showRoundTimes() {
    $("rounds-card").hidden = !state.rounds.length;
    showCurves("rounds", "Round time", SECONDS_AXIS, [{ name: "round", points: state.rounds.map((p) => [p[1], p[2]]) }]);
  }

  function showWorkerCurves() {
    const roundTrips = (points) => points.map((p) => [p[0], p[1], p[5]]);
    showLosses("loss", "Training loss", workerSeries(state.losses, onLossAxis));
    showCurves("rtt", "Round trip", SECONDS_AXIS, workerSeries(state.links, roundTrips));
    showCurves("upload", "Traffic to the server", RATE_AXIS, workerSeries(state.links, (points) => rates(points, 3)));
    showCurves("download", "Traffic from the server", RATE_AXIS, workerSeries(state.links, (points) => rates(points, 4)));
  }

  /** Turn a cumulative `column` of a link's points into points [sample, run time, increase per second]. */
  function rates(points, column) {
    const result = [];
    let base = points[0];
    for (const point of points) {
      const seconds = point[2] - base[2];
      const increase = point[column] - base[column];
      if (!base[2] || seconds < 0 || increase < 0) base = point; // The worker has started, or restarted.
      else if (seconds >= MIN_TRAFFIC_INTERVAL_S) {
        result.push([point[0], point[1], increase / seconds]);
        base = point;
      }
    }
    return result;
  }

  /** The number of each worker's color, which is the same in all charts and stays when others join. */
  const workerStyles = new Map();

  /** Return a series for each worker's curve, which `convert` turns into points [sample, x, value]. */
  function workerSeries(curves, convert) {
    const present = new Set(state.reply.members.map((member) => member.name));
    const connected = new Set(state.reply.connected);
    const gaps = new Map(Object.entries(state.reply.gaps));
    return [...curves.keys()].sort(byName).map((name) => {
      if (!workerStyles.has(name)) workerStyles.set(name, workerStyles.size);
      // Each stay is converted by itself, so that no rate is averaged over an absence.
      const starts = [0, ...(gaps.get(name) ?? [])];
      const points = [];
      starts.forEach((start, i) => {
        const stay = convert(curves.get(name).filter(([sample]) => start <= sample && sample < (starts[i + 1] ?? Infinity)));
        if (points.length && stay.length) points.push([(points.at(-1)[0] + stay[0][1]) / 2, null]);
        points.push(...stay.map((point) => point.slice(1)));
      });
      const label = workerLabel(name, !runStopped() && !present.has(name) && "left");
      return { name: label, style: workerStyles.get(name), points, hasEnded: !connected.has(name) };
    });
  }

  // --- Tables and events ---

  function showWorkers() {
    const { columns, num_summary_columns: split, members, hidden } = state.reply;
    const rows = (...range) => sortedMembers().map(({ name, cells }) => ({ name, cells: cells.slice(...range) }));
    showTable($("workers"), columns.slice(0, split), rows(0, split));
    showTable($("links"), columns.slice(split), rows(split));
    $("no-workers").hidden = members.length > 0 || runStopped();
    $("workers-note").hidden = !members.length;
    $("hidden-workers").hidden = !hidden;
    setText($("hidden-workers"), `${hidden} more workers are not shown.`);
  }

  /** Fill `table` with a row for each of the `members`, {name, cells}, and hide it if there is none. */
  function showTable(table, headings, members) {
    syncChildren(table.tHead.rows[0], ["worker", ...headings], (name) =>
      el("th", { scope: "col", role: "columnheader" }, name));
    const rows = syncChildren(table.tBodies[0], members.map((m) => m.name), (name) =>
      el("tr", { role: "row" }, el("th", { scope: "row", role: "rowheader" }),
        ...headings.map((heading) => el("td", { role: "cell", "data-label": heading }, el("span")))));
    for (const m of members) {
      const cells = rows.get(m.name).children;
      setText(cells[0], workerLabel(m.name));
      m.cells.forEach((text, i) => setText(cells[i + 1].firstChild, text));
    }
    table.parentElement.hidden = !members.length;
  }

  function showEvents() {
    const shown = state.events.slice(-MAX_EVENTS_SHOWN).reverse();
    syncChildren($("events"), shown.map((e) => e.key), (key) => {
      const e = shown.find((event) => event.key === key);
      const text = el("span", {}, e.text);
      const datetime = isRunTime(e.time) ? `${Math.round(Math.max(0, e.time))}s` : new Date(e.time * 1000).toISOString();
      return el("li", {}, el("time", { datetime }, formatClock(e.time)), text);
    });
    const older = state.events.length - shown.length;
    $("older").hidden = older <= 0;
    setText($("older"), `${older} older events are not shown; loscar server --event-log keeps all of them in a file.`);
  }

  if (saved) {
    applyUpdate(saved);
    show();
    setConnectionStatus(saved.report.note, false);
  } else poll();
})();
