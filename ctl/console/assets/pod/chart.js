// A line chart over time. The lines are an SVG that stretches; the labels are HTML, so they keep their size.

import { h, svg } from '../lib/dom.js';

/** @import { Series } from '../api-types.js' */
/** @import { Live } from '../lib/live.js' */

/**
 * @typedef {object} Line
 * @property {string} label
 * @property {Series} points
 * @property {number} [limit] Drawn as a dashed line if the usage is near it.
 *
 * @typedef {object} Chart
 * @property {string} title
 * @property {Line[]} lines
 * @property {(value: number) => string} format
 * @property {number} unit The smallest distance between two grid lines.
 * @property {2 | 10} base Grid lines are at round numbers of this base.
 *
 * @typedef {object} Timeline The horizontal axis, which all charts of a page share.
 * @property {number} start
 * @property {number} end
 * @property {number} interval Samples that are further apart than twice this are not connected.
 * @property {number | null} pointer The time that the user points at.
 * @property {(time: number | null) => void} point
 */

const GRID_STEPS = 4;
const COLOURS = ['var(--info-mark)', 'var(--violet)', 'var(--ok-mark)', 'var(--warning-mark)', 'var(--neutral-mark)'];
/** A limit above this multiple of the peak would flatten the line, so only the legend shows it. */
const LIMIT_HEADROOM = 4;
const CLOCK = new Intl.DateTimeFormat('en-GB', { hour: '2-digit', minute: '2-digit' });
/** The time axis grows in these steps, so that its labels are whole minutes apart. */
const SPAN_STEP_SECONDS = 240;

/**
 * Returns an axis that covers `times`.
 * @param {number[]} times
 * @param {number} interval
 * @param {Live<number | null>} pointer
 * @returns {Timeline}
 */
export function timelineOf(times, interval, pointer) {
  const end = Math.max(...times);
  const span = Math.max(1, Math.ceil((end - Math.min(...times)) / SPAN_STEP_SECONDS)) * SPAN_STEP_SECONDS;
  return { start: end - span, end, interval, pointer: pointer.value ?? null, point: (time) => pointer.set(time) };
}

/**
 * @param {Chart} chart
 * @param {Timeline} timeline
 */
export function lineChart(chart, timeline) {
  const peak = Math.max(0, ...chart.lines.map(({ points }) => Math.max(...points.map(([, value]) => value))));
  /** @param {Line} line */
  const visibleLimit = ({ limit = 0 }) => (limit <= peak * LIMIT_HEADROOM ? limit : 0);
  const top = GRID_STEPS * gridStep(Math.max(peak, ...chart.lines.map(visibleLimit)), chart);
  /** @param {number} time */
  const x = (time) => (100 * (time - timeline.start)) / (timeline.end - timeline.start);
  /** @param {number} value */
  const y = (value) => 100 - (100 * value) / top;
  const fractions = Array.from({ length: GRID_STEPS + 1 }, (_, index) => index / GRID_STEPS);

  const plot = svg(
    'svg',
    { viewBox: '0 0 100 100', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
    svg('path', { class: 'chart-grid', d: fractions.map((fraction) => `M0 ${100 * fraction}H100`).join('') }),
    chart.lines.map((line, index) =>
      svg(
        'g',
        { style: colourOf(index) },
        splitAtGaps(line.points, timeline.interval).map((run) => {
          const d = `M${run.map(([time, value]) => `${x(time).toFixed(2)} ${y(value).toFixed(2)}`).join('L')}h0`;
          return [
            svg('path', { class: 'chart-area', d: `${d}V100H${x(run[0][0])}Z` }),
            svg('path', { class: 'chart-line', d }),
          ];
        }),
        visibleLimit(line) > 0 && svg('path', { class: 'chart-limit', d: `M0 ${y(visibleLimit(line))}H100` }),
      ),
    ),
    timeline.pointer !== null && svg('path', { class: 'chart-pointer', d: `M${x(timeline.pointer)} 0V100` }),
  );

  return h(
    'figure',
    { class: 'chart' },
    h(
      'div',
      { class: 'chart-values', 'aria-hidden': 'true' },
      fractions.map((fraction) => h('span', null, chart.format(top * fraction))),
    ),
    h(
      'div',
      {
        class: 'chart-plot',
        role: 'img',
        'aria-label': `${chart.title}: peak ${chart.format(peak)}`,
        ...pointing(timeline),
      },
      plot,
    ),
    h(
      'div',
      { class: 'chart-times', 'aria-hidden': 'true' },
      fractions.map((fraction) =>
        h('span', null, CLOCK.format(1000 * (timeline.start + fraction * (timeline.end - timeline.start)))),
      ),
    ),
    legend(chart, timeline),
  );
}

/**
 * Shows each line's value at the pointer, or else its latest value.
 * @param {Chart} chart
 * @param {Timeline} timeline
 */
function legend({ lines, format }, { pointer, end, interval }) {
  const time = pointer ?? end;
  /** @param {Series} points */
  const valueAt = (points) => {
    const sample = points.findLast(([sampled]) => sampled <= time + interval / 2);
    return sample && time - sample[0] <= 2 * interval ? format(sample[1]) : '–';
  };
  return h(
    'figcaption',
    null,
    lines.map(({ label, points, limit }, index) =>
      h(
        'span',
        { class: 'chart-key', style: colourOf(index) },
        label,
        h('strong', null, valueAt(points)),
        limit ? h('span', { class: 'muted' }, `of ${format(limit)}`) : null,
      ),
    ),
    pointer !== null && h('span', { class: 'muted' }, `at ${new Date(pointer * 1000).toLocaleTimeString('en-GB')}`),
  );
}

/**
 * Returns the attributes with which the mouse and the arrow keys move the pointer.
 * @param {Timeline} timeline
 */
function pointing({ start, end, interval, pointer, point }) {
  return {
    tabindex: 0,
    onpointermove(/** @type {PointerEvent & { currentTarget: Element }} */ event) {
      const { left, width } = event.currentTarget.getBoundingClientRect();
      point(start + ((event.clientX - left) / width) * (end - start));
    },
    onkeydown(/** @type {KeyboardEvent} */ event) {
      const step = { ArrowLeft: -interval, ArrowRight: interval }[event.key];
      if (step) point(Math.min(Math.max((pointer ?? end) + step, start), end));
    },
    onpointerleave: () => point(null),
    onblur: () => point(null),
  };
}

/** @param {number} index */
function colourOf(index) {
  return { '--series': COLOURS[index % COLOURS.length] };
}

/**
 * Returns the smallest round distance between grid lines at which `highest` fits.
 * @param {number} highest
 * @param {Chart} chart
 */
function gridStep(highest, { unit, base }) {
  const needed = Math.max(highest / GRID_STEPS / unit, 1);
  const power = base ** Math.floor(Math.log(needed) / Math.log(base));
  const factors = base === 2 ? [1] : [1, 2, 2.5, 5].filter((factor) => Number.isInteger(factor * power));
  return unit * power * (factors.find((factor) => factor * power >= needed) ?? base);
}

/**
 * @param {Series} points
 * @param {number} interval
 */
function splitAtGaps(points, interval) {
  /** @type {Series[]} */
  const runs = [];
  for (const [index, point] of points.entries()) {
    if (index === 0 || point[0] - points[index - 1][0] > 2 * interval) runs.push([]);
    runs[runs.length - 1].push(point);
  }
  return runs;
}
