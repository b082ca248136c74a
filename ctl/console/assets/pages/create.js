// Applies pasted manifests, as `ctl apply` does.

import { h } from '../lib/dom.js';
import { getQuery, navigate } from '../lib/router.js';
import { objectUrl } from '../lib/urls.js';
import { pageHeader } from '../ui/layout.js';
import { draftEditor } from '../yaml/draft.js';

/** @import { PageContext } from '../lib/router.js' */

const EXAMPLE = `# Replace this example. Separate several documents with "---".
apiVersion: v1
kind: ConfigMap
metadata:
  name: example
data:
  greeting: hello
`;

/** @param {PageContext} context */
export default function createPage({ signal }) {
  const namespace = getQuery('ns') || 'default';
  return h(
    'div',
    { class: 'page' },
    pageHeader({ title: 'Create' }),
    draftEditor(
      {
        title: 'Manifest',
        note: `Documents without a namespace are applied in ${namespace}`,
        draft: { yaml: EXAMPLE, namespace },
        onApplied: ({ results: [first] }) => navigate(objectUrl(first)),
      },
      signal,
    ),
  );
}
