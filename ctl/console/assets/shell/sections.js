// The entries of the navigation, shared by the sidebar, the search and the keyboard shortcuts.

/** @import { IconName } from '../ui/icons.js' */

/**
 * @typedef {object} Section
 * @property {string} page The first segment of the URL.
 * @property {string} label
 * @property {IconName} icon
 * @property {string} [key] Opens the section after `g`.
 * @property {string[]} [includes] The kinds that belong to the section.
 */

/** @type {{ title?: string, sections: Section[] }[]} */
export const NAVIGATION = [
  {
    sections: [
      { page: '', label: 'Overview', icon: 'overview', key: 'o' },
      {
        page: 'workloads',
        label: 'Workloads',
        icon: 'workload',
        key: 'w',
        includes: ['deployments', 'statefulsets', 'daemonsets', 'replicasets', 'jobs', 'cronjobs'],
      },
      { page: 'pods', label: 'Pods', icon: 'pod', key: 'p' },
      {
        page: 'network',
        label: 'Network',
        icon: 'network',
        key: 'r',
        includes: ['services', 'ingresses', 'networkpolicies', 'acmecertificates'],
      },
      {
        page: 'storage',
        label: 'Storage',
        icon: 'storage',
        key: 's',
        includes: [
          'persistentvolumeclaims',
          'persistentvolumes',
          'storageclasses',
          'backuprepositories',
          'volumebackups',
          'volumerestores',
          'volumemoves',
        ],
      },
      { page: 'nodes', label: 'Nodes', icon: 'node', key: 'n' },
      { page: 'events', label: 'Events', icon: 'event', key: 'e' },
      { page: 'simulate', label: 'Simulate', icon: 'flask', key: 'i' },
    ],
  },
  {
    title: 'Resources',
    sections: [
      { page: 'configmaps', label: 'ConfigMaps', icon: 'file' },
      { page: 'secrets', label: 'Secrets', icon: 'lock' },
      { page: 'namespaces', label: 'Namespaces', icon: 'folder' },
      { page: 'kinds', label: 'All kinds', icon: 'list', key: 'k' },
    ],
  },
];

export const SECTIONS = NAVIGATION.flatMap(({ sections }) => sections);

/**
 * Returns the section that contains a page or kind.
 * @param {string} id
 */
export function sectionOf(id) {
  return SECTIONS.find(({ page, includes }) => page === id || includes?.includes(id));
}
