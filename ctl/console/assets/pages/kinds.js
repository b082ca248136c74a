// The index of all kinds, by API group.

import { loadCatalog, pluralName, resources } from '../lib/catalog.js';
import { h } from '../lib/dom.js';
import { groupBy } from '../lib/group-by.js';
import { Live, region } from '../lib/live.js';
import { getQuery, setQuery } from '../lib/router.js';
import { listUrl } from '../lib/urls.js';
import { badge } from '../ui/badge.js';
import { searchField } from '../ui/controls.js';
import { card, pageHeader, toolbar } from '../ui/layout.js';
import { noMatches, whenLoaded } from '../ui/states.js';

/** @import { Resource } from '../api-types.js' */
/** @import { PageContext } from '../lib/router.js' */

/** @param {PageContext} context */
export default function kindsPage({ signal }) {
  const catalog = new Live(resources);
  const { next, error } = catalog.observer(signal);
  loadCatalog().then(next, error);
  const filter = (/** @type {string} */ q) => {
    setQuery({ q });
    catalog.notify();
  };
  return h(
    'div',
    { class: 'page' },
    pageHeader({ title: 'All kinds' }),
    toolbar(searchField('Filter kinds', getQuery('q'), filter)),
    region([catalog], signal, () => whenLoaded(catalog, groups)),
  );
}

/** @param {Resource[]} all */
function groups(all) {
  const text = getQuery('q').toLowerCase();
  const matching = all
    .filter(({ plural, group, shortNames }) => [plural, group, ...shortNames].some((name) => name.includes(text)))
    .sort(
      (a, b) => Number(b.custom) - Number(a.custom) || a.group.localeCompare(b.group) || a.kind.localeCompare(b.kind),
    );
  if (matching.length === 0) return card({}, noMatches());
  return h(
    'div',
    { class: 'kind-groups' },
    [...groupBy(matching, ({ group }) => group)].map(([group, kinds]) =>
      card(
        { title: group || 'core', actions: kinds[0].custom && badge('custom', 'info'), flush: true },
        kinds.map((kind) =>
          h(
            'a',
            { class: 'row-link', href: listUrl(kind.resource) },
            pluralName(kind),
            h('code', { class: 'muted' }, kind.shortNames.join(', ')),
          ),
        ),
      ),
    ),
  );
}
