// Light and dark mode. The console follows the system until the user chooses the other mode.

const STORAGE_KEY = 'bulkhead.theme';

export function restoreTheme() {
  document.documentElement.dataset.theme = localStorage.getItem(STORAGE_KEY) ?? 'system';
}

export function toggleTheme() {
  const opposite = matchMedia('(prefers-color-scheme: dark)').matches ? 'light' : 'dark';
  if (localStorage.getItem(STORAGE_KEY) === opposite) localStorage.removeItem(STORAGE_KEY);
  else localStorage.setItem(STORAGE_KEY, opposite);
  restoreTheme();
}
