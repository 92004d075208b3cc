// Draws the charts that charts.py describes, with uPlot.

const MARK_REACH_PX = 8;
// More incidents than this become ticks at the top, so that they do not hide the data.
const MAX_FULL_MARKS = 2;
// uPlot's own steps jump from one minute to five, which can leave a narrow chart without a label.
const TIME_STEPS_S = [1, 5, 15, 30, 60, 120, 300, 600, 900, 1800, ...[1, 2, 3, 6, 12, 24, 48, 96, 168, 336, 720, 2160, 8760].map((hours) => 3600 * hours)];
const numbers = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const charts = new Map();
let timeZone = "UTC";
const sizes = new ResizeObserver((entries) => {
  for (const { target } of entries) charts.get(target)?.setSize({ width: target.clientWidth, height: charts.get(target).height });
});

const resolveColour = (name) => getComputedStyle(document.body).getPropertyValue(name);
const formatValue = (value, unit) => `${numbers.format(value)} ${unit}`.replace(/^1 cores$/, "1 core");
const toTimestamp = (seconds) => new Date(1000 * seconds).toISOString().replace(/\.\d+/, "");

/** Replace all charts. Dragging in a chart of the page's range calls `setRange`; other charts zoom in place. */
export function drawCharts(content, zone, setRange) {
  timeZone = zone;
  sizes.disconnect();
  charts.forEach((chart) => chart.destroy());
  charts.clear();
  for (const key of content.querySelectorAll("[data-colour]")) key.style.setProperty("--layer", `var(${key.dataset.colour})`);
  for (const target of content.querySelectorAll("[data-chart]")) {
    charts.set(target, drawChart(target, target.closest(".sets-range") && setRange));
    sizes.observe(target);
  }
}

function drawChart(target, setRange) {
  const chart = JSON.parse(target.dataset.chart);
  const layers = stack(chart.lines);
  const tooltip = Object.assign(document.createElement("div"), { className: "tooltip", hidden: true });
  const axis = { stroke: () => resolveColour("--quiet"), grid: { stroke: () => resolveColour("--bar"), width: 1 }, ticks: { show: false } };
  const selectRange = (plot) => {
    const { left, width } = plot.select;
    if (width) setRange(...[left, left + width].map((x) => toTimestamp(plot.posToVal(x, "x"))));
  };
  const options = {
    width: target.clientWidth,
    height: chart.height,
    padding: [10, 28, 0, 0],
    legend: { show: false },
    tzDate: (seconds) => uPlot.tzDate(new Date(1000 * seconds), timeZone),
    cursor: { y: false, points: { show: false }, drag: { setScale: !setRange, dist: 5 } },
    scales: { y: { range: (_, low, high) => [0, 1.1 * high || 1] } },
    axes: [
      { ...axis, size: 38, space: 60, incrs: TIME_STEPS_S, values: [[86_400, "{MMM} {D}"], [60, "{HH}:{mm}", "\n{MMM} {D}", null, "\n{MMM} {D}", null, null, null, 1], [0.001, "{HH}:{mm}:{ss}"]] },
      { ...axis, size: 80, space: 24, values: (_, ticks) => ticks.map((tick) => formatValue(tick, chart.unit)) },
    ],
    series: [{}, ...layers.map(describeSeries)],
    hooks: {
      draw: [(plot) => drawMarks(plot, chart)],
      setCursor: [(plot) => showValues(plot, chart, tooltip)],
      setSelect: setRange ? [selectRange] : [],
    },
  };
  target.append(tooltip);
  return new uPlot(options, [chart.times, ...layers.map((layer) => layer.values)], target);
}

/** Return the lines in drawing order. Each band covers the lower part of the one before it. */
function stack(lines) {
  const totals = [];
  const addUp = (value, index) => (totals[index] = (totals[index] ?? 0) + value);
  const bands = lines.filter((line) => line.style === "band");
  const isKnown = (index) => bands.some((band) => band.values[index] !== null);
  const tops = bands.map((band) => ({ ...band, values: band.values.map((value, index) => (isKnown(index) ? addUp(value, index) : null)) }));
  return [...tops.reverse(), ...lines.filter((line) => line.style !== "band")];
}

function describeSeries({ colour, style, values }) {
  const paint = () => resolveColour(colour);
  const isolated = [...values.keys()].filter((index) => values[index] != null && values[index - 1] == null && values[index + 1] == null);
  const points = { show: false, filter: () => isolated, fill: paint };
  if (style === "band") return { fill: paint, stroke: paint, width: 0.5, points };
  return { stroke: paint, width: style === "thin" ? 1 : 2, dash: { dashed: [6, 4], dotted: [2, 3] }[style] ?? [], points };
}

const locateMark = (plot, chart, mark, onCanvas) => plot.valToPos(Math.min(mark.at, chart.times.at(-1)), "x", onCanvas);

function drawMarks(plot, chart) {
  const { ctx, bbox } = plot;
  ctx.save();
  for (const mark of chart.marks) {
    const x = locateMark(plot, chart, mark, true);
    ctx.fillStyle = resolveColour(mark.colour);
    const height = chart.marks.length > MAX_FULL_MARKS && mark.colour === "--bad" ? 7 * devicePixelRatio : bbox.height;
    if (x >= bbox.left && x <= bbox.left + bbox.width) ctx.fillRect(x - devicePixelRatio, bbox.top, 2 * devicePixelRatio, height);
  }
  ctx.restore();
}

function showValues(plot, chart, tooltip) {
  const { idx, left } = plot.cursor;
  tooltip.hidden = idx == null;
  if (tooltip.hidden) return;
  const lines = chart.lines.filter((line) => line.values[idx] !== null).reverse();
  const marks = chart.marks.filter((mark) => Math.abs(locateMark(plot, chart, mark) - left) < MARK_REACH_PX);
  tooltip.textContent = [
    new Date(1000 * chart.times[idx]).toLocaleString("en-GB", { timeZone, dateStyle: "medium", timeStyle: "long" }),
    ...lines.map((line) => `${line.label}: ${formatValue(line.values[idx], chart.unit)}`),
    ...marks.map((mark) => mark.label),
  ].join("\n");
  tooltip.classList.toggle("right", left < plot.over.clientWidth / 2);
}

matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => charts.forEach((chart) => chart.redraw()));
