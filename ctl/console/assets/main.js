// The entry point: draws the frame, loads the session and the kinds, and starts the router.

import { getSession } from './api.js';
import { loadCatalog } from './lib/catalog.js';
import { Live } from './lib/live.js';
import { selectedNamespace } from './lib/namespace.js';
import { getQuery, setQuery, startRouter } from './lib/router.js';
import { createFrame } from './shell/frame.js';
import { preloadPage, showPage } from './shell/routes.js';
import { installShortcuts } from './shell/shortcuts.js';
import { restoreTheme } from './shell/theme.js';
import { refreshAges } from './ui/badge.js';
import { errorState } from './ui/states.js';

/** @import { Session } from './api-types.js' */

const RETRY_MS = 2000;

const session = /** @type {Live<Session>} */ (new Live());
const { frame, main, onNavigate } = createFrame(session);

async function start() {
  try {
    const [loaded] = await Promise.all([getSession(), loadCatalog()]);
    session.set(loaded);
  } catch (error) {
    main.replaceChildren(errorState(/** @type {Error} */ (error)));
    setTimeout(start, RETRY_MS);
    return;
  }
  // `ctl ui -n` selects the namespace of a new tab's first page.
  if (selectedNamespace.value === undefined && location.pathname === '/' && !getQuery('ns'))
    setQuery({ ns: session.value?.namespace });
  installShortcuts();
  startRouter(() => {
    showPage(main);
    onNavigate();
  });
}

restoreTheme();
document.getElementById('app')?.replaceChildren(frame);
setInterval(refreshAges, 1000);
preloadPage();
start();
