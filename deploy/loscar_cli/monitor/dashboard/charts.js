"use strict";
/**
 * Line charts and timelines on top of uPlot, and stacked bars. Nothing here knows about runs.
 *
 * Each function fills a container element, and updates it when it is called again. Charts follow the container's width
 * and the color scheme. Names may be untrusted. A "kind" is {name, color}, with the name of a CSS variable as its color.
 */
const charts = (() => {
  const NUM_COLORS = 6;
  const DASHES = [["solid", []], ["dashed", [7, 3]], ["dotted", [2, 3]]];
  const MAX_LEGEND_ENTRIES = 8;
  const ROW_HEIGHT = 40;
  const LABEL_MARGIN = 8;
  const FONT = "12px system-ui, sans-serif";

  /** With this mode of `uPlot.join`, a null also covers the neighboring x values of other series. */
  const NULL_EXPAND = 2;
  /** uPlot cannot compute the ticks of an axis beyond these magnitudes. */
  const [MIN_LOG_VALUE, MAX_VALUE] = [1e-20, 1e20];

  const formatCompact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 }).format;
  const isExtreme = (value) => value !== 0 && (Math.abs(value) < 1e-4 || Math.abs(value) >= 1e15);
  const formatNumber = (value) => (isExtreme(value) ? Number(value.toPrecision(3)).toExponential() : formatCompact(value));
  const formatSeconds = (s) => (s > 0 && s < 1 ? `${formatNumber(1000 * s)} ms` : `${Number(s.toPrecision(3))} s`);

  function el(tag, attributes = {}, ...children) {
    const element = document.createElement(tag);
    for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
    element.append(...children);
    return element;
  }

  /** Set styles through the DOM, because the content security policy forbids the style attribute. */
  function styled(element, style) {
    Object.assign(element.style, style);
    return element;
  }

  const rootStyle = getComputedStyle(document.documentElement);
  const cssColor = (name) => rootStyle.getPropertyValue(name);
  const swatch = (kind) => styled(el("span", { class: "swatch" }), { background: `var(${kind.color})` });

  // --- What all plots share ---

  const views = new Map();
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => views.forEach((v) => v.plot?.redraw(false)));

  /** Return the elements and the plot of `container`, which the first call creates. */
  function viewOf(container) {
    if (!views.has(container)) {
      const view = { box: el("div", { class: "plot", role: "img", tabindex: 0 }), legend: el("ul", { class: "legend" }) };
      container.append(view.box, view.legend);
      new ResizeObserver(() => view.plot?.setSize({ width: widthOf(view), height: view.plot.height })).observe(view.box);
      view.box.addEventListener("dblclick", () => {
        resetZoom(container);
        view.update();
      });
      view.box.addEventListener("keydown", (event) => moveCursor(view, event));
      view.box.addEventListener("blur", () => {
        view.legend.removeAttribute("aria-live");
        view.plot?.setCursor({ left: -10, top: -10 });
      });
      views.set(container, view);
    }
    return views.get(container);
  }

  const widthOf = (view) => view.box.clientWidth || 300;

  function resetZoom(container) {
    viewOf(container).isZoomed = false;
  }

  function moveCursor({ plot, legend }, event) {
    if (!plot) return;
    const width = plot.over.clientWidth;
    const from = plot.cursor.left < 0 ? width : plot.cursor.left;
    const to = { ArrowLeft: from - width / 40, ArrowRight: from + width / 40, Home: 0, End: width }[event.key];
    if (to === undefined) return;
    event.preventDefault();
    legend.setAttribute("aria-live", "polite");
    plot.setCursor({ left: Math.min(width, Math.max(0, to)), top: 0 });
  }

  /** Show `data`. The plot is built anew from `options` only if `layout` differs from that of the previous call. */
  function updatePlot(view, layout, data, options) {
    if (view.layout === JSON.stringify(layout)) return view.plot.setData(data);
    view.layout = JSON.stringify(layout);
    view.plot?.destroy();
    // A zoomed chart takes no updates, so that the reader can study it.
    const setSelect = [(plot) => (view.isZoomed ||= plot.select.width > 0)];
    const shared = {
      width: widthOf(view),
      legend: { show: false },
      cursor: { y: false, points: { show: false }, drag: { dist: 5 } },
      plugins: [{ hooks: { setSelect } }],
    };
    view.plot = new uPlot({ ...shared, ...options }, data, view.box);
  }

  const axis = (format, options) => ({
    font: FONT,
    stroke: () => cssColor("--muted"),
    grid: { stroke: () => cssColor("--grid"), width: 1 },
    ticks: { show: false },
    values: (plot, ticks) => ticks.map((tick) => (tick === null ? "" : format(tick))),
    ...options,
  });

  // --- Line charts ---

  /**
   * Draw `series` of {name, points, style}. Points are [x, y] in the order of x, and a y of null interrupts the line.
   * The optional number `style` selects the color and the dashes. A series that `hasEnded` has no value after its last point.
   *
   * The axes are `x`, {name, format, steps, prefix} with the optional distances of ticks and text before a position,
   * and `y`, {format, startsAtZero, allowsLog}. The legend shows the values at the cursor, or else the last ones.
   */
  function lines(container, { title, x, y, series }) {
    const view = viewOf(container);
    view.update = () => lines(container, { title, x, y, series });
    if (view.isZoomed) return;
    view.series = series.map((s, i) => ({ style: i, ...s })).filter((s) => s.points.some((p) => p[1] !== null));
    view.box.hidden = !view.series.length;
    if (view.box.hidden) return view.legend.replaceChildren(el("li", {}, "No values yet."));

    const values = view.series.flatMap((s) => s.points.map((p) => p[1])).filter((value) => value !== null);
    const lowest = values.reduce((a, b) => Math.min(a, b));
    const isLog = Boolean(y.allowsLog) && lowest > 0 && values.some((value) => value > 10 * lowest);
    const fromZero = { range: (plot, min, max) => [0, 1.1 * max || 1] };
    const clamp = (value) => value && Math.min(MAX_VALUE, Math.max(isLog ? MIN_LOG_VALUE : -MAX_VALUE, value));
    const tables = view.series.map((s) => [s.points.map((p) => p[0]), s.points.map((p) => clamp(p[1]))]);
    const data = uPlot.join(tables, tables.map(() => [NULL_EXPAND, NULL_EXPAND]));
    view.box.setAttribute("aria-label", `${title} by ${x.name}${isLog ? ", logarithmic" : ""}. Arrow keys read values.`);
    updatePlot(view, [x.name, isLog, view.series.map((s) => s.style)], data, {
      height: 180,
      scales: {
        x: { time: false, range: (plot, min, max) => (min < max ? [min, max] : [min, min + 1]) },
        y: { ...(y.startsAtZero && fromZero), ...(isLog && { distr: 3 }) },
      },
      axes: [axis(x.format, { size: 26, space: 70, ...(x.steps && { incrs: x.steps }) }), axis(y.format, { size: 68 })],
      series: [{}, ...view.series.map((s, i) => ({
        stroke: () => cssColor(lineColor(s)),
        width: view.series.length > MAX_LEGEND_ENTRIES ? 1 : 2,
        dash: lineDash(s)[1].map((length) => length * uPlot.pxRatio),
        points: { show: () => view.series[i]?.points.length < 10, size: 5, fill: () => cssColor(lineColor(s)) },
      }))],
      hooks: { setCursor: [(plot) => showLineLegend(view, plot, x, y)] },
    });
    showLineLegend(view, view.plot, x, y);
  }

  const lineColor = (series) => `--c${series.style % NUM_COLORS}`;
  const lineDash = ({ style }) => DASHES[(style + Math.floor(style / NUM_COLORS)) % DASHES.length];

  /** Return the latest value of a series up to `x`, or null where its line is interrupted or has ended. */
  function valueAt({ points, hasEnded }, x) {
    const i = points.findLastIndex((p) => p[0] <= x);
    if (i < 0) return null;
    const isAbsent = points[i][0] < x && (points[i + 1] ? points[i + 1][1] === null : hasEnded);
    return isAbsent ? null : points[i][1];
  }

  /** List the value of each series, or only the highest values if there are many, which names the outliers. */
  function showLineLegend(view, plot, x, y) {
    const at = plot.cursor.left >= 0 ? plot.data[0][plot.cursor.idx] : undefined;
    const entries = view.series.map((s) => ({ ...s, value: at === undefined ? s.points.at(-1)[1] : valueAt(s, at) }));
    const numOmitted = entries.length - MAX_LEGEND_ENTRIES;
    if (numOmitted > 0) entries.sort((a, b) => b.value - a.value);
    view.legend.replaceChildren(...entries.slice(0, MAX_LEGEND_ENTRIES).map((s) => {
      const line = styled(el("span", { class: "swatch line" }), { borderTop: `3px ${lineDash(s)[0]} var(${lineColor(s)})` });
      return el("li", {}, line, `${s.name} `, el("b", {}, s.value === null ? "–" : y.format(s.value)));
    }));
    if (numOmitted > 0) view.legend.append(el("li", {}, `and ${numOmitted} more, none higher`));
    if (at !== undefined) view.legend.append(el("li", {}, `at ${x.prefix ?? ""}${x.format(at)}`));
  }

  // --- Timelines ---

  /**
   * Draw `rows` of {name, spans} within `range`, [start, end] in seconds. A span is {kind, start, end}. Kinds with the
   * flag `overlaps` get a thin lane above the others.
   */
  function timeline(container, { title, kinds, rows, range }) {
    const view = viewOf(container);
    view.update = () => timeline(container, { title, kinds, rows, range });
    if (view.isZoomed) return;
    view.rows = rows;
    view.box.setAttribute("aria-label", `${title}. Arrow keys read the spans.`);
    const labelWidth = () => Math.min(128, widthOf(view) / 3);
    const rowLabel = (y) => shorten(rows[Math.floor(y)].name, labelWidth() - LABEL_MARGIN);
    updatePlot(view, rows.map((row) => row.name), [range, [0, rows.length]], {
      height: ROW_HEIGHT * rows.length + 30,
      padding: [4, 20, 0, 0],
      scales: { x: { time: false }, y: { dir: -1, range: [0, rows.length] } },
      axes: [
        axis((s) => `${Number(s.toFixed(4))} s`, { size: 26, space: 80 }),
        axis(rowLabel, { size: labelWidth, grid: { show: false }, splits: rows.map((row, i) => i + 0.6) }),
      ],
      series: [{}, { paths: () => null, points: { show: false } }],
      hooks: { draw: [(plot) => fillSpans(plot, view.rows)], setCursor: [(plot) => showSpanLegend(view, plot, kinds)] },
    });
    showSpanLegend(view, view.plot, kinds);
  }

  const ruler = Object.assign(el("canvas").getContext("2d"), { font: FONT });

  /** Omit the middle of a name that exceeds `width` pixels, because the names of machines often differ only at their ends. */
  function shorten(name, width) {
    let text = name;
    for (let kept = Math.min(name.length, width) >> 1; kept > 0 && ruler.measureText(text).width > width; kept--) {
      text = `${name.slice(0, kept)}…${name.slice(-kept)}`;
    }
    return text;
  }

  function fillSpans(plot, rows) {
    const { min, max } = plot.scales.x;
    const pixel = (value, scale) => Math.round(plot.valToPos(value, scale, true));
    plot.ctx.save();
    rows.forEach((row, i) => {
      for (const { kind, start, end } of row.spans.filter((span) => span.end > min && span.start < max)) {
        const [top, bottom] = (kind.overlaps ? [0.1, 0.3] : [0.35, 0.85]).map((y) => pixel(i + y, "y"));
        const left = pixel(Math.max(start, min), "x");
        const width = pixel(Math.min(end, max), "x") - left;
        plot.ctx.fillStyle = cssColor(kind.color);
        const gap = kind.overlaps ? 3 : 1; // Separates neighbors of one kind.
        plot.ctx.fillRect(left, top, width > 3 * gap ? width - gap : width, bottom - top);
      }
    });
    plot.ctx.restore();
  }

  /** List the kinds, each with the durations of its spans at the cursor. */
  function showSpanLegend(view, plot, kinds) {
    const at = plot.cursor.left >= 0 ? plot.posToVal(plot.cursor.left, "x") : NaN;
    view.legend.replaceChildren(...kinds.map((kind) => {
      const texts = view.rows.flatMap((row) => row.spans
        .filter((span) => span.kind === kind && span.start <= at && at < span.end)
        .map((span) => `${row.name} ${formatSeconds(span.end - span.start)}`));
      return el("li", {}, swatch(kind), `${kind.name} `, el("b", {}, texts.join(", ")));
    }));
  }

  // --- Stacked bars ---

  /** Draw a bar for each of the `rows`, {name, values}, with one value for each of the `kinds` and a positive sum. */
  function shares(container, { title, kinds, rows, format }) {
    Object.assign(container, { className: "shares", role: "table", tabIndex: 0, ariaLabel: title });
    container.style.setProperty("--num-kinds", kinds.length);
    const headings = kinds.map((kind) => el("div", { role: "columnheader", class: "value" }, swatch(kind), kind.name));
    const header = el("div", { role: "row" }, el("div", { role: "cell" }), el("div", { role: "cell" }), ...headings);
    container.replaceChildren(header, ...rows.map(({ name, values }) => {
      const total = values.reduce((a, b) => a + b);
      const bar = el("div", { role: "cell", class: "bar" });
      const row = el("div", { role: "row" }, el("div", { role: "rowheader" }, name), bar);
      kinds.forEach((kind, i) => {
        const share = `${((100 * values[i]) / total).toFixed(1)}%`;
        const tooltip = `${kind.name}: ${format(values[i])}`;
        bar.append(styled(el("span", { title: tooltip }), { width: share, background: `var(${kind.color})` }));
        row.append(el("div", { role: "cell", class: "value", title: tooltip }, share));
      });
      return row;
    }));
  }

  return { lines, timeline, shares, resetZoom, el, formatNumber, formatSeconds };
})();
