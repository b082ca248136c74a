/** Returns whether the browser runs on a Mac, whose modifier keys differ. */
export const isMac = () => navigator.userAgent.includes('Mac');
