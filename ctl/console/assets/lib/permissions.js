// Finds out in advance which actions RBAC would deny. This only informs the user: the API enforces the permissions.

import { canI } from '../api.js';
import { Live } from './live.js';

/** @import { Permission } from '../api-types.js' */

/**
 * Returns the reason why an action is disabled, or an empty string if the user has all of its permissions.
 * If the check itself fails, the action stays enabled and reports its own error.
 * @param {Permission[]} permissions
 * @returns {Live<string>}
 */
export function denial(...permissions) {
  const reason = new Live('Checking your permissions…');
  canI(permissions).then(
    (allowed) => reason.set(describeDenial(permissions.find((_, index) => !allowed[index]))),
    () => reason.set(''),
  );
  return reason;
}

/** @param {Permission | undefined} missing */
function describeDenial(missing) {
  if (!missing) return '';
  const scope = missing.namespace ? ` in the namespace ${missing.namespace}` : '';
  return `You need permission to ${missing.verb} ${missing.resource}${scope}.`;
}
