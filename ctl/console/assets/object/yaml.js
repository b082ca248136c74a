// The YAML tab. The view follows the object; an edit works on a snapshot, so that updates cannot disturb it.

import { getEditableYaml, getYaml } from '../api.js';
import { h } from '../lib/dom.js';
import { region, reloaded } from '../lib/live.js';
import { denial } from '../lib/permissions.js';
import { childController } from '../lib/router.js';
import { button, copyButton } from '../ui/controls.js';
import { confirmAction } from '../ui/dialog.js';
import { card } from '../ui/layout.js';
import { whenLoaded } from '../ui/states.js';
import { draftEditor } from '../yaml/draft.js';
import { yamlView } from '../yaml/highlight.js';

/** @import { Subject } from './page.js' */

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function yamlTab({ ref, resource, changes }, signal) {
  const element = h('div');
  const denied = denial({ verb: 'update', ...ref });
  const isSecret = ref.resource === 'secrets';
  let mode = childController(signal);

  /** @param {(signal: AbortSignal) => Node} render */
  function switchTo(render) {
    mode.abort();
    mode = childController(signal);
    element.replaceChildren(render(mode.signal));
  }

  /** @param {AbortSignal} viewSignal */
  function view(viewSignal) {
    const yaml = reloaded(() => getYaml(ref), changes, viewSignal);
    const actions = [
      copyButton('Copy the YAML', () => yaml.value ?? ''),
      resource.writable &&
        region([denied], viewSignal, () =>
          button('Edit', { icon: 'edit', onClick: edit, disabledReason: denied.value }),
        ),
    ];
    return card(
      { title: 'Manifest', note: isSecret && 'Values are hidden', actions, flush: true },
      region([yaml], viewSignal, () => whenLoaded(yaml, yamlView)),
    );
  }

  async function edit() {
    if (isSecret && !(await confirmReveal())) return;
    const base = await getEditableYaml(ref);
    const close = () => switchTo(view);
    const options = {
      title: 'Manifest',
      note: 'Editing',
      draft: { yaml: base, ref, base },
      onApplied: close,
      onCancel: close,
    };
    if (!signal.aborted) switchTo((editSignal) => draftEditor(options, editSignal));
  }

  switchTo(view);
  return element;
}

function confirmReveal() {
  const body = h('p', null, 'The editor shows all values of this Secret.');
  return confirmAction({ title: 'Reveal the values?', body, confirmLabel: 'Reveal and edit', action: async () => {} });
}
