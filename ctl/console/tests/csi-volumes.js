// Claims with CSI volumes. The scenario `storage::csi::backups` runs this file, because it has the driver.

import { test } from 'node:test';
import { button, confirm, link, row, section, visit } from './fixtures.js';
import { setUp } from './harness.js';

const { open } = setUp('csi');

test('a CSI claim shows its driver, attachment, usage and obstacle, and only a file system is backed up', async (t) => {
  const page = await open(t, '/storage?ns=default');
  const details = ['disk.example.com', 'Attached to node-1', /256 MiB of 1(\.0)? GiB/];
  for (const text of details) await row(page, 'data').getByText(text).waitFor();
  await row(page, 'raw').getByTitle('A raw block volume has no files').waitFor();

  await link(page, 'data').click();
  for (const text of [...details, 'db-0 on node-1']) await section(page, 'CSI volume').getByText(text).waitFor();
  await button(page, 'Back up now').click();
  await confirm(page, 'Back up');
  await section(page, 'Backups, restores and moves').getByText('Succeeded').waitFor();

  await visit(page, '/persistentvolumeclaims/default/raw');
  await section(page, 'Diagnosis').getByText('provisioned with the first pod').waitFor();
});
