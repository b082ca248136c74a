// The containers of a pod, and the control that selects one.

import { Live, region } from '../lib/live.js';
import { getQuery, setQuery } from '../lib/router.js';
import { select } from '../ui/controls.js';

/** @import { KubeObject } from '../api-types.js' */
/** @import { Subject } from '../object/page.js' */

/**
 * @typedef {object} Container
 * @property {string} name
 * @property {'' | 'init' | 'sidecar' | 'ephemeral'} role
 * @property {KubeObject} spec
 * @property {KubeObject} status Empty until the node has reported the container.
 */

const DEFAULT_CONTAINER = 'kubectl.kubernetes.io/default-container';

/**
 * Returns the main containers, then the init and ephemeral ones.
 * @param {KubeObject} pod
 * @returns {Container[]}
 */
export function listContainers({ spec, status }) {
  /** @type {(role: Container['role'], specs?: KubeObject[], statuses?: KubeObject[]) => Container[]} */
  const join = (role, specs = [], statuses = []) =>
    specs.map((container) => ({
      name: container.name,
      role: role === 'init' && container.restartPolicy === 'Always' ? 'sidecar' : role,
      spec: container,
      status: statuses.find(({ name }) => name === container.name) ?? {},
    }));
  return [
    ...join('', spec.containers, status?.containerStatuses),
    ...join('init', spec.initContainers, status?.initContainerStatuses),
    ...join('ephemeral', spec.ephemeralContainers, status?.ephemeralContainerStatuses),
  ];
}

/**
 * Selects a container by the `container` parameter of the URL, or else as kubectl does. With only one container, the control is hidden.
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
export function containerPicker(subject, signal) {
  const all = () => listContainers(subject.item.object);
  /** @param {string | undefined} name */
  const find = (name) => all().find((container) => container.name === name);
  const initial =
    find(getQuery('container')) ?? find(subject.item.object.metadata.annotations?.[DEFAULT_CONTAINER]) ?? all()[0];
  const selected = new Live(initial.name);
  const current = () => find(selected.value) ?? all()[0];
  /** @param {string} name */
  const choose = (name) => {
    setQuery({ container: name });
    selected.set(name);
  };
  const element = region([subject.changes], signal, () => {
    const choices = all().map(({ name, role }) => ({ value: name, label: role ? `${name} (${role})` : name }));
    return choices.length > 1 && select('Container', choices, current().name, choose);
  });
  return { element, selected, current };
}
