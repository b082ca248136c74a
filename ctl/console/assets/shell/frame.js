// The sidebar and the top bar around every page.

import { findResource } from '../lib/catalog.js';
import { h } from '../lib/dom.js';
import { bind, Live, region } from '../lib/live.js';
import { selectedNamespace } from '../lib/namespace.js';
import { isMac } from '../lib/platform.js';
import { listUrl } from '../lib/urls.js';
import { button } from '../ui/controls.js';
import { icon } from '../ui/icons.js';
import { loadingState } from '../ui/states.js';
import { connection, connectionBanner, connectionIndicator, signedOutPage } from './connection.js';
import { openNamespacePicker, openSearch } from './search.js';
import { NAVIGATION, sectionOf } from './sections.js';
import { openHelp } from './shortcuts.js';
import { toggleTheme } from './theme.js';

/** @import { Session } from '../api-types.js' */

/** The frame exists as long as the tab. */
const { signal } = new AbortController();

/** @param {Live<Session>} session */
export function createFrame(session) {
  const path = new Live(location.pathname);
  const menuOpen = new Live(false);
  const main = h(
    'main',
    { tabindex: -1, onfocusin: () => menuOpen.value && menuOpen.set(false) },
    h('div', { class: 'page' }, loadingState()),
  );
  const frame = h(
    'div',
    { class: 'frame' },
    h('button', { type: 'button', class: 'button skip-link', onclick: () => main.focus() }, 'Skip to the content'),
    topBar(menuOpen),
    bind(h('aside', { class: 'sidebar' }), [session, path, selectedNamespace], signal, () => sidebar(session.value)),
    bind(h('div', { class: 'banner-slot', role: 'alert' }), [connection], signal, connectionBanner),
    main,
    region([connection], signal, () => connection.value?.state === 'signed-out' && signedOutPage()),
  );
  menuOpen.subscribe(() => frame.classList.toggle('menu-open', menuOpen.value), signal);
  const onNavigate = () => {
    path.set(location.pathname);
    menuOpen.set(false);
  };
  return { frame, main, onNavigate };
}

/** @param {Live<boolean>} menuOpen */
function topBar(menuOpen) {
  return bind(h('header', { class: 'top-bar' }), [selectedNamespace, connection, menuOpen], signal, () => [
    h(
      'button',
      {
        type: 'button',
        class: 'button quiet icon-only menu-button',
        'aria-label': 'Menu',
        'aria-expanded': String(menuOpen.value),
        onclick: () => menuOpen.set(!menuOpen.value),
      },
      icon('menu'),
    ),
    h(
      'button',
      {
        type: 'button',
        class: 'button namespace-button',
        'aria-haspopup': 'dialog',
        title: 'Select a namespace',
        onclick: openNamespacePicker,
      },
      icon('folder'),
      h('span', null, selectedNamespace.value || 'All namespaces'),
      icon('down'),
    ),
    h(
      'button',
      {
        type: 'button',
        class: 'button search-button',
        'aria-haspopup': 'dialog',
        'aria-label': 'Search',
        onclick: openSearch,
      },
      icon('search'),
      h('span', null, 'Search'),
      h('kbd', null, isMac() ? '⌘ K' : 'Ctrl K'),
    ),
    connectionIndicator(),
    h(
      'a',
      { class: 'button create-button', href: listUrl('create'), 'aria-label': 'Create' },
      icon('plus'),
      h('span', null, 'Create'),
    ),
  ]);
}

/** @param {Session | undefined} session */
function sidebar(session) {
  const segment = location.pathname.split('/')[1];
  const active = sectionOf(segment) ?? (findResource(segment) && sectionOf('kinds'));
  return [
    h(
      'a',
      { class: 'brand', href: listUrl('') },
      h('img', { src: '/assets/logo.svg', alt: '' }),
      h('strong', null, 'Bulkhead'),
      h(
        'span',
        { class: 'subtitle', title: session && `Context ${session.context}, ctl ${session.version}` },
        session?.context,
      ),
    ),
    h(
      'nav',
      { 'aria-label': 'Main' },
      NAVIGATION.map(({ title, sections }) => [
        title && h('p', { class: 'nav-title' }, title),
        sections.map((section) =>
          h(
            'a',
            { href: listUrl(section.page), 'aria-current': section === active && 'page' },
            icon(section.icon),
            section.label,
          ),
        ),
      ]),
    ),
    h(
      'footer',
      null,
      h(
        'span',
        { class: 'user', title: session && `Groups: ${session.groups.join(', ')}` },
        icon('user'),
        h('span', null, session?.user),
      ),
      button('Switch between light and dark', {
        icon: 'theme',
        variant: 'quiet',
        iconOnly: true,
        onClick: toggleTheme,
      }),
      button('Keyboard shortcuts', { icon: 'keyboard', variant: 'quiet', iconOnly: true, onClick: openHelp }),
    ),
  ];
}
