"use strict";
(() => {
  const $ = (id) => document.getElementById(id);
  const SVG = "http://www.w3.org/2000/svg";
  const MOST_SHOWN = 30;
  const MOST_EVENTS = 500;
  const calm = matchMedia("(prefers-reduced-motion: reduce)");
  const everyMs = () => (calm.matches ? 5000 : 1000);

  // --- what is known ----------------------------------------------------------------------------------------

  const known = { instance: "", look: 0, now: 0, reply: null, traces: new Map(), traffic: [], events: [] };

  function forget(instance) {
    Object.assign(known, { instance, look: 0, reply: null, traces: new Map(), traffic: [], events: [] });
  }

  /** Take a reply in; returns the events that are news, null when the past was read as well. */
  function learn(reply) {
    const first = known.look === 0;
    known.reply = reply;
    known.look = reply.look;
    known.now = reply.now_s;
    const from = reply.now_s - reply.window_s;
    for (const name of [...known.traces.keys()]) if (!(name in reply.traces)) known.traces.delete(name);
    for (const [name, t] of Object.entries(reply.traces)) {
      const old = known.traces.get(name) || { losses: [], segments: [], marks: [] };
      known.traces.set(name, {
        present: t.present,
        losses: old.losses.concat(t.losses),
        segments: old.segments.concat(t.segments).filter((s) => s[2] >= from),
        marks: old.marks.concat(t.marks).filter((m) => m[1] >= from),
      });
    }
    known.traffic.push(...reply.traffic);
    known.events = known.events.concat(reply.events).slice(-MOST_EVENTS);
    return first ? null : reply.events;
  }

  // --- asking -----------------------------------------------------------------------------------------------

  let token = tokenOfAddress() || sessionStorage.getItem("loscar-token") || "";
  let timer = 0;
  let paused = false;
  let asking = false;
  let lastAnswer = 0;

  function tokenOfAddress() {
    const given = new URLSearchParams(location.hash.slice(1)).get("token");
    if (given !== null) history.replaceState(null, "", location.pathname);
    return given;
  }

  async function ask() {
    clearTimeout(timer);
    if (asking || paused || document.hidden) return;
    asking = true;
    try {
      await askOnce();
    } finally {
      asking = false;
    }
    clearTimeout(timer);
    if ($("ask").hidden) timer = setTimeout(ask, everyMs());
  }

  async function askOnce() {
    const headers = token ? { Authorization: `Bearer ${token}` } : {};
    try {
      const answer = await fetch(`state.json?since=${known.look}`, { headers, signal: AbortSignal.timeout(10000) });
      const refusal = answer.status === 401 ? await answer.text() : "";
      if (paused) return;
      if (refusal) return wantToken(refusal);
      if (!answer.ok) throw new Error(`the server answers ${answer.status}`);
      const reply = await answer.json();
      if (paused) return;
      if (reply.instance !== known.instance && known.look > 0) {
        forget(reply.instance);
        return askOnce();
      }
      known.instance = reply.instance;
      lastAnswer = Date.now();
      if (token) sessionStorage.setItem("loscar-token", token);
      if (reply.run) {
        const news = learn(reply);
        show();
        if (news) announce(news);
      }
      connected(calm.matches ? "live, every 5 s" : "live, every second", false);
    } catch (error) {
      if (paused) return;
      const since = lastAnswer ? ` What is shown is of ${clock(lastAnswer / 1000)}.` : "";
      if (over()) connected(`The run is over, and its server has ended.${since}`, false);
      else connected(`No answer from the server.${since} Trying again.`, true);
    }
  }

  function connected(text, bad) {
    const line = $("connection");
    if (bad && !line.classList.contains("bad")) say(text);
    if (!bad && line.classList.contains("bad")) say("The server answers again.");
    line.className = bad ? "bad" : "muted";
    put(line, text);
  }

  function wantToken(refusal) {
    const wrong = token !== "";
    token = "";
    sessionStorage.removeItem("loscar-token");
    $("page").hidden = $("pause").hidden = true;
    $("ask").hidden = false;
    put($("refused"), wrong ? refusal.trim() : "");
    connected("a token is needed", false);
    $("token").focus();
  }

  $("ask").addEventListener("submit", (event) => {
    event.preventDefault();
    token = $("token").value.trim().replace(/^loscar:.*\/[^.]*\./, ""); // the end of a ticket is its token
    $("token").value = "";
    $("ask").hidden = true;
    forget("");
    ask();
  });
  $("pause").addEventListener("click", () => {
    paused = !paused;
    $("pause").setAttribute("aria-pressed", String(paused));
    put($("pause"), paused ? "Go on" : "Pause updates");
    if (paused) {
      clearTimeout(timer);
      connected(`paused at ${clock(lastAnswer / 1000)}`, false);
    } else ask();
  });
  document.addEventListener("visibilitychange", () => document.hidden || ask());
  addEventListener("hashchange", () => {
    const given = tokenOfAddress();
    if (given) {
      token = given;
      forget("");
      ask();
    }
  });

  // --- words ------------------------------------------------------------------------------------------------

  const pad = (n) => String(n).padStart(2, "0");
  const clock = (s) => {
    const t = new Date(s * 1000);
    return `${pad(t.getHours())}:${pad(t.getMinutes())}:${pad(t.getSeconds())}`;
  };
  /** Run time, as 2:05 or 1:02:05. */
  const time = (s) => {
    const [h, m] = [Math.floor(Math.round(s) / 3600), Math.floor(Math.round(s) / 60) % 60];
    return `${h ? `${h}:${pad(m)}` : m}:${pad(Math.round(s) % 60)}`;
  };
  const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
  const byName = (a, b) => a.localeCompare(b, "en", { numeric: true });

  // --- saying things without eyes ---------------------------------------------------------------------------

  const unsaid = [];
  let quietUntil = 0;

  function announce(events) {
    unsaid.push(...events.map((e) => e.text));
    speak();
  }

  function say(text) {
    unsaid.push(text);
    speak();
  }

  /** No more often than every five seconds, and no long lists: a screen reader reads all of it. */
  function speak() {
    if (!unsaid.length) return;
    const wait = quietUntil - Date.now();
    if (wait > 0) {
      setTimeout(speak, wait + 10);
      return;
    }
    quietUntil = Date.now() + 5000;
    const found = unsaid.splice(0);
    const more = found.length > 3 ? `; and ${found.length - 3} more events` : "";
    $("announce").textContent = found.slice(0, 3).join("; ") + more;
  }

  // --- elements ---------------------------------------------------------------------------------------------

  function put(element, text) {
    if (element.textContent !== text) element.textContent = text;
  }

  function make(tag, attributes = {}, ...children) {
    const svg = ["svg", "path", "line", "text", "polyline"].includes(tag);
    const element = svg ? document.createElementNS(SVG, tag) : document.createElement(tag);
    for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
    element.append(...children);
    return element;
  }

  /** One child of `parent` for each key, in order, made once. */
  function keyed(parent, keys, build) {
    const there = parent.keyed || (parent.keyed = new Map());
    for (const [key, element] of there) {
      if (!keys.includes(key)) {
        element.remove();
        there.delete(key);
      }
    }
    keys.forEach((key, i) => {
      let element = there.get(key);
      if (!element) there.set(key, (element = build(key)));
      if (parent.children[i] !== element) parent.insertBefore(element, parent.children[i] || null);
    });
    return there;
  }

  // --- the parts of the page --------------------------------------------------------------------------------

  function show() {
    $("ask").hidden = true;
    $("page").hidden = $("pause").hidden = false;
    const { run } = known.reply;
    document.title = `${run.phase} · round ${run.round} · LOSCAR`;
    put($("run-id"), `run ${run.name}`);
    put($("beat"), known.reply.heartbeat);
    $("done").hidden = run.done === null;
    $("done").value = run.done || 0;
    showHeadline(known.reply.tiles);
    showReach();
    for (const part of document.querySelectorAll(".work")) part.hidden = !known.traces.size;
    showLanes();
    showLosses();
    showTraffic();
    showLinks();
    showEvents();
  }

  function showHeadline(tiles) {
    const made = keyed($("headline"), Object.keys(tiles), (name) => make("div", {}, make("dt", {}, name), make("dd")));
    for (const [name, text] of Object.entries(tiles)) put(made.get(name).lastChild, text);
  }

  const over = () => known.reply !== null && known.reply.run.phase === "finished";

  /** How others take part, and after the run, how they take its model. */
  function showReach() {
    const [what, command, remark] = $("reach").children;
    const [options, more] = known.reply.reach || ["", ""];
    $("reach").hidden = !options;
    put(what, over() ? "The run is over. Take its model with" : "Another worker joins with");
    put(command, `loscar ${over() ? "fetch" : "worker"} ${options}`);
    put(remark, more);
  }

  const departure = (name) => known.events.findLast((e) => e.kind === "left" && e.name === name);

  /** The lanes' length in seconds, with the labels below them: short while there is little to show. */
  function lanesWindow() {
    const first = Math.min(...[...known.traces.values()].filter((t) => t.marks.length).map((t) => t.marks[0][1]));
    const seconds = [30, 60].find((s) => known.now - first < s) || known.reply.window_s;
    const ago = [3, 2, 1].map((third) => (third * seconds) / 3).map((s) => (s % 60 ? `${s} s` : `${s / 60} min`));
    const labels = [`${ago[0]} ago`, ago[1], ago[2], "now"];
    keyed($("ago"), labels, (text) => make("span", {}, text));
    return seconds;
  }

  function showLanes() {
    const from = known.now - lanesWindow();
    const workers = new Map(known.reply.members.map((w) => [w.name, w]));
    const gone = [...known.traces].filter(([name, t]) => !workers.has(name) && t.marks.length).map(([name]) => name);
    const names = [...workers.keys(), ...gone].sort(byName);
    $("no-lanes").hidden = names.length > 0;
    const made = keyed($("lanes"), names, (name) =>
      make("div", { class: "lane" }, make("h3", {}, name), make("p"), make("canvas", { "aria-hidden": "true" })));
    for (const name of names) {
      const [, text, canvas] = made.get(name).children;
      const worker = workers.get(name);
      const trace = known.traces.get(name) || { segments: [], marks: [] };
      const left = worker ? null : departure(name);
      put(text, worker ? worker.doing : left ? `left at ${clock(left.time)}: ${left.reason}` : "left");
      text.className = left && !left.expected ? "bad" : "";
      drawLane(canvas, trace, from, left);
    }
  }

  const UPPER = 26;
  const LOWER = 14;
  const GAP = 4;

  function drawLane(canvas, trace, from, left) {
    const width = canvas.clientWidth;
    const height = UPPER + GAP + LOWER;
    if (!width) return;
    const scale = devicePixelRatio || 1;
    canvas.width = Math.round(width * scale);
    canvas.height = Math.round(height * scale);
    const style = getComputedStyle(document.documentElement);
    const colour = (name) => style.getPropertyValue(`--${name}`).trim();
    const c = canvas.getContext("2d");
    c.scale(scale, scale);
    const x = (t) => Math.round((((t - from) / (known.now - from)) * width) * scale) / scale;
    c.fillStyle = colour("off");
    c.fillRect(0, 0, width, UPPER);
    c.fillRect(0, UPPER + GAP, width, LOWER);
    const hatch = (x0, y0, w, h, ink, step, slope) => {
      c.save();
      c.beginPath();
      c.rect(x0, y0, w, h);
      c.clip();
      c.strokeStyle = ink;
      c.lineWidth = 2;
      c.beginPath();
      const first = Math.floor((x0 - h) / step) * step;
      for (let at = first; at < x0 + w + h; at += step) {
        c.moveTo(at, y0 + (slope > 0 ? h : 0));
        c.lineTo(at + (slope ? h : 0), y0 + (slope > 0 ? 0 : h));
      }
      c.stroke();
      c.restore();
    };
    for (const [, begin, end, waiting, merged] of trace.segments) {
      const x0 = Math.max(0, x(begin));
      const x1 = x(end);
      c.fillStyle = colour("compute");
      c.fillRect(x0, 0, x1 - x0, UPPER);
      if (waiting > 0) {
        c.fillStyle = colour("card");
        c.fillRect(x0, 0, x1 - x0, UPPER * waiting);
        hatch(x0, 0, x1 - x0, UPPER * waiting, colour("wait"), 4, 1);
      }
      c.fillStyle = colour("merge");
      const ticks = Math.min(merged, Math.max(1, Math.floor((x1 - x0) / 3)));
      for (let i = 0; i < ticks; i++) c.fillRect(x0 + ((i + 0.5) / ticks) * (x1 - x0), UPPER - 7, 1, 7);
    }
    const marks = trace.marks;
    for (let i = 0; i < marks.length; i++) {
      const [, at, code] = marks[i];
      const next = i + 1 < marks.length ? marks[i + 1][1] : at + 1;
      const x0 = Math.max(0, x(at - 1));
      const w = Math.max(1, x(Math.min(next, at + 2) - 1) - x0);
      const y = UPPER + GAP;
      if (code === "pending") {
        c.fillStyle = colour("pending");
        c.fillRect(x0, y + LOWER / 2 - 2, w, 4);
      } else if (code === "complete") {
        c.fillStyle = colour("complete");
        c.fillRect(x0, y, w, LOWER);
      } else if (code === "arriving") {
        hatch(x0, y, w, LOWER, colour("arriving"), 3, 0);
      } else if (code === "joining" || code === "suspended") {
        hatch(x0, y, w, LOWER, colour("inactive"), 6, -1);
      } else if (code === "silent") {
        c.fillStyle = colour("silent");
        for (let d = x0; d < x0 + w; d += 4) c.fillRect(d, y + LOWER / 2 - 1, 2, 2);
      }
    }
    if (left && left.at_s >= from) {
      const at = Math.min(width - 6, Math.max(6, x(left.at_s)));
      c.strokeStyle = colour(left.expected ? "ink" : "bad");
      c.lineWidth = 2.5;
      c.beginPath();
      c.moveTo(at - 5, height / 2 - 5);
      c.lineTo(at + 5, height / 2 + 5);
      c.moveTo(at + 5, height / 2 - 5);
      c.lineTo(at - 5, height / 2 + 5);
      c.stroke();
    }
  }

  // --- charts -----------------------------------------------------------------------------------------------

  /** A circle, a square, a triangle, a diamond, a triangle on its tip and a cross. */
  const SIGNS = [
    "M-4 0a4 4 0 1 0 8 0a4 4 0 1 0-8 0z", "M-3.5-3.5h7v7h-7z", "M0-4.5 4.5 3.5h-9z", "M0-5 5 0 0 5-5 0z",
    "M0 4.5 4.5-3.5h-9z", "M-4-4 4 4M4-4-4 4",
  ];
  const SIGNS_SHOWN = 5;

  const sign = (number, x, y) =>
    make("path", { class: `sign c${number % 6}`, d: SIGNS[number % 6], transform: `translate(${x} ${y})` });

  const SECONDS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14400, 43200, 86400];

  /** Round values, about `count` of them, from low to high. */
  function ticks(low, high, count, seconds) {
    const rough = (high - low) / count || 1;
    const unit = 10 ** Math.floor(Math.log10(rough));
    const usual = [1, 2, 5, 10].map((f) => f * unit).find((s) => s >= rough);
    const step = (seconds && SECONDS.find((s) => s >= rough)) || usual;
    const found = [];
    for (let v = Math.ceil(low / step) * step; v <= high + step * 1e-6; v += step) found.push(v);
    return found;
  }

  /** 1, 2 and 5 times powers of ten, or powers of ten alone where there are many. */
  function logTicks(low, high) {
    const [first, last] = [Math.floor(Math.log10(low)), Math.ceil(Math.log10(high))];
    const factors = last - first > 3 ? [1] : [1, 2, 5];
    const found = [];
    for (let e = first; e <= last; e++) for (const f of factors) found.push(f * 10 ** e);
    return found.filter((v) => v >= low && v <= high);
  }

  /** Curves of [x, y] points with a legend; arrow keys and the pointer read values off. */
  function chart(holder, label, series, words) {
    let parts = holder.parts;
    if (!parts) {
      parts = holder.parts = {
        svg: make("svg", { tabindex: "0", role: "img" }), read: make("p", { class: "read muted" }), key: make("ul"), at: null,
      };
      holder.append(parts.svg, parts.read, parts.key);
      const move = (event) => {
        const box = parts.svg.getBoundingClientRect();
        parts.at = parts.back ? parts.back(event.clientX - box.left) : null;
        holder.draw();
      };
      parts.svg.addEventListener("pointermove", move);
      parts.svg.addEventListener("pointerdown", move);
      for (const away of ["pointerleave", "blur"]) parts.svg.addEventListener(away, () => { parts.at = null; holder.draw(); });
      parts.svg.addEventListener("keydown", (event) => {
        const [low, high] = parts.range || [0, 1];
        const step = (high - low) / 40;
        const at = parts.at === null ? high : parts.at;
        const to = { ArrowLeft: at - step, ArrowRight: at + step, Home: low, End: high }[event.key];
        if (to === undefined) return;
        event.preventDefault();
        parts.at = Math.min(high, Math.max(low, to));
        holder.draw();
      });
    }
    holder.draw = () => drawChart(parts, label, series, words);
    holder.draw();
  }

  function drawChart(parts, label, series, words) {
    const { svg } = parts;
    // A colour, a dash and a sign that stay a series' own.
    parts.numbers = parts.numbers || new Map();
    for (const s of series) if (!parts.numbers.has(s.name)) parts.numbers.set(s.name, parts.numbers.size);
    const number = (name) => parts.numbers.get(name);
    const look = (name) => `curve c${number(name) % 6} d${number(name) % 4}`;
    const width = svg.clientWidth || 300;
    const height = svg.clientHeight || 240;
    const drawn = series.filter((s) => s.points.length);
    svg.setAttribute("viewBox", `0 0 ${width} ${height}`);
    const all = drawn.flatMap((s) => s.points);
    if (!all.length) {
      const text = "comes with the workers' first reports";
      svg.replaceChildren(make("text", { x: width / 2, y: height / 2, "text-anchor": "middle" }, text));
      svg.setAttribute("aria-label", `${label}: nothing yet`);
      parts.key.replaceChildren();
      parts.key.keyed = null;
      parts.back = null;
      put(parts.read, "");
      return;
    }
    const xs = all.map((p) => p[0]);
    const ys = all.map((p) => p[1]);
    const least = (values) => values.reduce((a, b) => Math.min(a, b));
    const most = (values) => values.reduce((a, b) => Math.max(a, b));
    const [x0, x1] = [least(xs), Math.max(most(xs), least(xs) + 1)];
    const bottom = words.zero ? 0 : least(ys);
    const top = Math.max(most(ys), bottom + Math.abs(bottom) * 1e-3 + 1e-9);
    const room = (top - bottom) * 0.05;
    const log = words.log && least(ys) > 0 && top > 10 * bottom;
    const [y0, y1] = log ? [bottom / 1.15, top * 1.15] : [words.zero ? 0 : bottom - room, top + room];
    const lines = log ? logTicks(y0, y1) : ticks(y0, y1, 4);
    const texts = lines.map((v) => compact.format(Number(v.toPrecision(6))));
    const box = { left: 14 + 7 * most(texts.map((t) => t.length)), right: width - 16, top: 10, bottom: height - 24 };
    const x = (v) => box.left + ((v - x0) / (x1 - x0)) * (box.right - box.left);
    const up = (v) => (log ? Math.log(v / y0) / Math.log(y1 / y0) : (v - y0) / (y1 - y0));
    const y = (v) => box.bottom - up(v) * (box.bottom - box.top);
    parts.range = [x0, x1];
    parts.back = (px) => Math.min(x1, Math.max(x0, x0 + ((px - box.left) / (box.right - box.left)) * (x1 - x0)));
    const found = [];
    lines.forEach((v, i) => {
      found.push(make("line", { class: "grid", x1: box.left, x2: box.right, y1: y(v), y2: y(v) }));
      found.push(make("text", { x: box.left - 6, y: y(v) + 4, "text-anchor": "end" }, texts[i]));
    });
    for (const v of ticks(x0, x1, Math.max(2, Math.floor(width / 110)), true)) {
      found.push(make("text", { x: x(v), y: height - 6, "text-anchor": "middle" }, time(v)));
    }
    for (const s of drawn) {
      const line = s.points.map((p) => `${x(p[0]).toFixed(1)},${y(p[1]).toFixed(1)}`).join(" ");
      found.push(make("polyline", { class: look(s.name), points: line }));
    }
    for (const s of drawn) {
      const last = s.points.length - 1;
      const every = Math.ceil(s.points.length / SIGNS_SHOWN);
      const shift = Math.floor(((number(s.name) % 6) * every) / 6);
      s.points.forEach((p, i) => {
        if (i === last || i % every === shift) found.push(sign(number(s.name), x(p[0]), y(p[1])));
      });
    }
    if (parts.at !== null) {
      found.push(make("line", { class: "cursor", x1: x(parts.at), x2: x(parts.at), y1: box.top, y2: box.bottom }));
    }
    svg.replaceChildren(...found);
    const latest = drawn.slice(0, 8).map((s) => `${s.name} ${compact.format(s.points.at(-1)[1])}`).join(", ");
    svg.setAttribute("aria-label", `${label}${log ? ", logarithmic" : ""}. Latest: ${latest}. Arrow keys read earlier values.`);
    const near = (s) => s.points.reduce((a, b) => (Math.abs(b[0] - parts.at) < Math.abs(a[0] - parts.at) ? b : a));
    const values = (s) => `${s.name} ${compact.format((parts.at === null ? s.points.at(-1) : near(s))[1])}`;
    const hint = "Point at the chart, or use the arrow keys on it, to read values.";
    const more = drawn.length > 6 ? ", …" : "";
    put(parts.read, parts.at === null ? hint
      : `${time(parts.at)}: ${drawn.slice(0, 6).map(values).join(", ")}${more}`);
    const focused = document.activeElement === svg && parts.at !== null;
    parts.read.setAttribute("aria-live", focused ? "polite" : "off");
    const key = keyed(parts.key, drawn.map((s) => s.name), (name) => make("li", {},
      make("svg", { viewBox: "0 0 36 12", "aria-hidden": "true" },
        make("line", { class: look(name), x1: 0, x2: 36, y1: 6, y2: 6 }), sign(number(name), 18, 6)), make("span")));
    for (const s of drawn) put(key.get(s.name).lastChild, `${s.name} ${compact.format(s.points.at(-1)[1])}${s.note || ""}`);
  }

  function showLosses() {
    const series = [...known.traces]
      .map(([name, t]) => ({ name, points: t.losses.map((p) => [p[1], p[2]]), note: t.present ? "" : " (left)" }))
      .sort((a, b) => byName(a.name, b.name));
    chart($("loss"), "Training loss by worker over run time", series, { log: true });
  }

  function showTraffic() {
    const rate = (column) => known.traffic.slice(1).map((p, i) => {
      const before = known.traffic[i];
      return [p[1], (p[column] - before[column]) / Math.max(0.1, p[1] - before[1])];
    });
    chart($("traffic"), "Traffic in bytes a second over run time", [
      { name: "from workers", points: rate(2) }, { name: "to workers", points: rate(3) },
    ], { zero: true });
  }

  function showLinks() {
    const names = ["worker", ...known.reply.columns];
    const [head, body] = [$("links").tHead.rows[0], $("links").tBodies[0]];
    keyed(head, names, (name) => make("th", { scope: "col", role: "columnheader" }, name));
    const { members } = known.reply;
    const made = keyed(body, members.map((w) => w.name), () =>
      make("tr", { role: "row" }, make("th", { scope: "row", role: "rowheader" }),
        ...names.slice(1).map((name) => make("td", { role: "cell", "data-label": name }, make("span")))));
    for (const m of members) {
      const cells = made.get(m.name).children;
      [m.name, ...m.cells].forEach((text, i) => put(i ? cells[i].firstChild : cells[i], text));
    }
    $("links").hidden = !members.length;
    $("no-links").hidden = members.length > 0;
    const more = $("hidden-workers");
    more.hidden = !known.reply.hidden;
    put(more, `${known.reply.hidden} more members are not shown one by one.`);
  }

  function showEvents() {
    const shown = known.events.slice(-MOST_SHOWN).reverse();
    for (const e of shown) e.key = e.key || `${e.time} ${e.text}`;
    keyed($("events"), shown.map((e) => e.key), (key) => {
      const e = shown.find((found) => found.key === key);
      const text = make("span", { class: e.kind === "left" && !e.expected ? "bad" : "" }, e.text,
        make("span", { class: "muted" }, ` · round ${e.round}`));
      return make("li", {}, make("time", { datetime: new Date(e.time * 1000).toISOString() }, clock(e.time)), text);
    });
    const older = known.events.length - shown.length;
    $("older").hidden = older <= 0;
    put($("older"), `${older} older ones are not shown; loscar server --event-log keeps all of them in a file.`);
  }

  let sized = 0;
  addEventListener("resize", () => {
    cancelAnimationFrame(sized);
    sized = requestAnimationFrame(() => known.reply && !$("page").hidden && show());
  });
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => known.reply && show());
  ask();
})();
