// The action "Back up now".

import { backUp } from '../../api.js';
import { h } from '../../lib/dom.js';
import { Live, region } from '../../lib/live.js';
import { denial } from '../../lib/permissions.js';
import { button, checkbox, select } from '../../ui/controls.js';
import { confirmAction } from '../../ui/dialog.js';
import { toast } from '../../ui/toast.js';
import { claimVolumes } from './csi.js';
import { watchRepositories } from './repositories.js';

/** @import { BackupOptions, Item } from '../../api-types.js' */
/** @import { Subject } from '../../object/page.js' */
/** @import { ClaimVolumes } from './csi.js' */

const CONSISTENCIES = [
  { value: '', label: 'As set in the repository' },
  { value: 'Frozen', label: 'Frozen: the files of one instant' },
  { value: 'Live', label: 'Live: files may change while they are read' },
];

/**
 * Creates the buttons of claims, with one permission check for each namespace. Render them again when `changes` notifies.
 * @param {ClaimVolumes} details
 * @param {AbortSignal} signal
 */
export function backupButtons(details, signal) {
  /** @type {Map<string, Live<string>>} */
  const denials = new Map();
  const changes = new Live();
  const render = (/** @type {Item} */ claim) => {
    let denied = denials.get(claim.namespace);
    if (!denied) {
      denied = denial({ verb: 'create', resource: 'volumebackups', namespace: claim.namespace });
      denied.subscribe(() => changes.notify(), signal);
      denials.set(claim.namespace, denied);
    }
    const disabledReason = denied.value || obstacle(claim, details);
    return button('Back up now', { icon: 'download', disabledReason, onClick: () => confirmBackup(claim) });
  };
  return { changes, render };
}

/**
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function claimActions(subject, signal) {
  const details = claimVolumes(subject.ref.namespace, signal);
  const { changes, render } = backupButtons(details, signal);
  return region([subject.changes, details.changes, changes], signal, () => render(subject.item));
}

/**
 * Returns why a claim cannot be backed up, or an empty string.
 * @param {Item} claim
 * @param {ClaimVolumes} details
 */
function obstacle(claim, details) {
  if (claim.object.spec.volumeMode === 'Block') return 'A raw block volume has no files. Use a VolumeSnapshot.';
  if (claim.status !== 'Bound') return 'The claim is not bound to a volume.';
  const { metadata, spec } = details.volume(claim) ?? {};
  const isSupported = !spec || spec.csi || spec.local?.path.includes(metadata.uid);
  return isSupported ? '' : 'Backups cover only CSI volumes and those of the built-in provisioner.';
}

/** @param {Item} claim */
async function confirmBackup({ namespace, name }) {
  /** @type {BackupOptions} */
  const options = { namespace, claim: name, repository: '', consistency: '', verify: false };
  const open = new AbortController();
  const field = (/** @type {string} */ label, /** @type {Node} */ control) =>
    h('label', { class: 'field wide' }, label, control);
  const body = [
    h(
      'p',
      null,
      'The pods keep running during the upload. A frozen backup then pauses them briefly to copy the last changes.',
    ),
    field('Repository', repositorySelect(options, open.signal)),
    field(
      'Consistency',
      select('Consistency', CONSISTENCIES, '', (value) => (options.consistency = value)),
    ),
    checkbox('Read the snapshot back to verify it.', false, (checked) => (options.verify = checked)),
  ];
  const started = await confirmAction({
    title: `Back up ${name}?`,
    body,
    confirmLabel: 'Back up',
    action: () => backUp(options),
  });
  open.abort();
  if (started) toast(`Started a backup of ${name}`);
}

/**
 * @param {BackupOptions} options
 * @param {AbortSignal} signal
 */
function repositorySelect(options, signal) {
  const { sources, list } = watchRepositories(options.namespace, signal);
  return region(sources, signal, () => {
    const names = [...new Set(list().map(({ name }) => name))].sort();
    const choices = [{ value: '', label: 'Default' }, ...names.map((name) => ({ value: name, label: name }))];
    return select('Repository', choices, options.repository, (value) => (options.repository = value));
  });
}
