// Builds and updates the DOM. Strings only ever become text nodes or attribute values, so cluster data cannot become markup.

/** @typedef {Node | string | number | null | undefined | false | Children} Child */
/** @typedef {Child[]} Children */
/** @typedef {(event: any) => unknown} Handler */

/**
 * Attributes by name. `true` sets an empty attribute; `false`, `null` and `undefined` omit it. Three kinds of names are special:
 * `onclick` and similar names add a listener, `style` sets CSS properties, and `key` identifies an element for {@link update}.
 * @typedef {{ style?: Record<string, string | number>, [name: string]: unknown }} Attributes
 */

/** @type {WeakMap<EventTarget, Map<string, Handler>>} */
const handlers = new WeakMap();
/** @type {WeakMap<Node, string>} */
const keys = new WeakMap();

/**
 * Creates an HTML element.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes | null} [attributes]
 * @param {Children} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  fill(element, attributes ?? {}, children);
  return element;
}

/**
 * Creates an SVG element.
 * @template {keyof SVGElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes | null} [attributes]
 * @param {Children} children
 * @returns {SVGElementTagNameMap[Tag]}
 */
export function svg(tag, attributes, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  fill(element, attributes ?? {}, children);
  return element;
}

/**
 * Makes the content of `container` equal to `children` with the fewest changes, which preserves focus, text selection and scroll
 * positions. The children are only templates: pass newly created elements, and use `event.currentTarget` in their listeners.
 * Keep stateful elements, such as inputs and tabs, outside of the container.
 * @param {Element} container
 * @param {Children} children
 */
export function update(container, ...children) {
  updateChildren(container, toNodes(children));
}

/**
 * Joins the class names that are not empty.
 * @param {(string | false | null | undefined)[]} names
 */
export function classes(...names) {
  return names.filter(Boolean).join(' ');
}

let lastId = 0;

/** Returns a new ID, for ARIA references. */
export function uniqueId() {
  return `id${++lastId}`;
}

/**
 * @param {HTMLElement | SVGElement} element
 * @param {Attributes} attributes
 * @param {Children} children
 */
function fill(element, { style, key, ...attributes }, children) {
  // The Content-Security-Policy forbids the `style` attribute, but allows the CSS object model.
  for (const [name, value] of Object.entries(style ?? {})) element.style.setProperty(name, String(value));
  if (key !== undefined) keys.set(element, String(key));
  for (const [name, value] of Object.entries(attributes)) {
    if (value === false || value === null || value === undefined) continue;
    if (name.startsWith('on')) setHandler(element, name.slice(2), /** @type {Handler} */ (value));
    else element.setAttribute(name, value === true ? '' : String(value));
  }
  for (const node of toNodes(children)) element.append(node);
}

/**
 * @param {Element} element
 * @param {string} type
 * @param {Handler} handler
 */
function setHandler(element, type, handler) {
  handlers.set(element, (handlers.get(element) ?? new Map()).set(type, handler));
  element.addEventListener(type, dispatch);
}

/** @param {Event} event */
function dispatch(event) {
  if (event.currentTarget) handlers.get(event.currentTarget)?.get(event.type)?.(event);
}

/**
 * @param {Children} children
 * @param {Node[]} nodes
 */
function toNodes(children, nodes = []) {
  for (const child of children) {
    if (Array.isArray(child)) toNodes(child, nodes);
    else if (child instanceof Node) nodes.push(child);
    else if (child || child === 0) nodes.push(document.createTextNode(String(child)));
  }
  return nodes;
}

/**
 * @param {Element} parent
 * @param {Node[]} templates
 */
function updateChildren(parent, templates) {
  // A template matches the next existing child with the same tag and key.
  const identify = (/** @type {Node} */ node) => `${node.nodeName} ${keys.get(node) ?? ''}`;
  /** @type {Map<string, ChildNode[]>} */
  const unmatched = new Map();
  for (let child = parent.lastChild; child; child = child.previousSibling) {
    const same = unmatched.get(identify(child));
    if (same) same.push(child);
    else unmatched.set(identify(child), [child]);
  }
  const wanted = templates.map((template) => {
    const existing = unmatched.get(identify(template))?.pop();
    if (existing) updateNode(existing, template);
    return existing ?? template;
  });
  for (const same of unmatched.values()) for (const child of same) child.remove();

  // Moving an element takes its focus away, so the other children are arranged around the focused one.
  let next = parent.firstChild;
  for (const node of wanted) {
    if (node === next || node.contains(document.activeElement)) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/**
 * @param {Node} node
 * @param {Node} template
 */
function updateNode(node, template) {
  if (!isStyled(node) || !isStyled(template)) {
    if (node.nodeValue !== template.nodeValue) node.nodeValue = template.nodeValue;
    return;
  }
  for (const name of node.getAttributeNames()) {
    // `open` is the user's choice in a <details> element.
    if (name !== 'open' && !template.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of template.attributes) {
    if (name === 'open' || node.getAttribute(name) === value) continue;
    if (name === 'style') node.style.cssText = template.style.cssText;
    else node.setAttribute(name, value);
  }
  handlers.delete(node);
  for (const [type, handler] of handlers.get(template) ?? []) setHandler(node, type, handler);
  updateChildren(node, [...template.childNodes]);
}

/** @param {Node} node */
function isStyled(node) {
  return node instanceof HTMLElement || node instanceof SVGElement;
}
