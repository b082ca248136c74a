// Draws pods as squares. All squares of one colour are one SVG path, so 10,000 pods need only a few elements.

import { h, svg, update } from '../../lib/dom.js';
import { countOf } from '../../lib/format.js';
import { navigate } from '../../lib/router.js';
import { objectUrl } from '../../lib/urls.js';

/** @import { Item } from '../../api-types.js' */
/** @import { Colouring } from './map.js' */
/** @typedef {MouseEvent & { currentTarget: SVGSVGElement }} GridEvent */

/** A square with its gap, in SVG units. The stroke adds 2 units to the square and rounds its corners. */
const PITCH = 10;
const SQUARE = 6;
const MIN_COLUMNS = 12;
/** The width of the fullest grid relative to its height. */
const ASPECT_RATIO = 2;

/**
 * @param {Item[]} pods
 * @param {number} most The pod count of the fullest node, which determines the size of all squares.
 * @param {Colouring} colouring
 */
export function podGrid(pods, most, { classOf, describe }) {
  const columns = Math.max(MIN_COLUMNS, Math.ceil(Math.sqrt(most * ASPECT_RATIO)));
  const rows = Math.max(1, Math.ceil(pods.length / columns));
  /** @type {Map<string, string>} */
  const paths = new Map();
  for (const [index, pod] of pods.entries()) {
    const square = `M${(index % columns) * PITCH + 1} ${Math.floor(index / columns) * PITCH + 1}h${SQUARE}v${SQUARE}h-${SQUARE}z`;
    const className = classOf(pod);
    paths.set(className, (paths.get(className) ?? '') + square);
  }

  /** @param {GridEvent} event */
  function podAt({ currentTarget, clientX, clientY }) {
    const { left, top, width } = currentTarget.getBoundingClientRect();
    const [column, row] = [clientX - left, clientY - top].map((pixels) =>
      Math.max(0, Math.floor((pixels / width) * columns)),
    );
    return pods.at(row * columns + Math.min(column, columns - 1));
  }

  /** @param {GridEvent} event */
  function onmousemove(event) {
    const pod = podAt(event);
    event.currentTarget.style.cursor = pod ? 'pointer' : '';
    if (pod) showTooltip(event, pod.name, `${pod.namespace} · ${describe(pod)}`);
    else tooltip.remove();
  }

  /** @param {GridEvent} event */
  function onclick(event) {
    const pod = podAt(event);
    if (pod) navigate(objectUrl({ resource: 'pods', ...pod }));
  }

  return svg(
    'svg',
    {
      class: 'pod-grid',
      viewBox: `0 0 ${columns * PITCH} ${rows * PITCH}`,
      role: 'img',
      'aria-label': countOf(pods.length, 'pod'),
      onmousemove,
      onclick,
      onmouseleave: () => tooltip.remove(),
    },
    [...paths].map(([className, d]) => svg('path', { key: className, class: className, d })),
  );
}

const tooltip = h('div', { class: 'tooltip', role: 'tooltip' });
const TOOLTIP_MARGIN = 14;

/**
 * @param {MouseEvent} event
 * @param {string} title
 * @param {string} detail
 */
function showTooltip({ clientX, clientY }, title, detail) {
  // Inside `main`, the tooltip disappears with the page.
  if (!tooltip.isConnected) document.querySelector('main')?.append(tooltip);
  update(tooltip, h('strong', null, title), h('span', { class: 'subtitle' }, detail));
  tooltip.style.left = `${Math.min(clientX + TOOLTIP_MARGIN, innerWidth - tooltip.offsetWidth - TOOLTIP_MARGIN)}px`;
  tooltip.style.top = `${clientY + TOOLTIP_MARGIN}px`;
}
