// Builds and updates the page. Strings always become text nodes; nothing here parses markup.

const SVG_TAGS = new Set(["svg", "path"]);
const HANDLERS = ["onclick", "onchange", "onsubmit", "onkeydown"];

const isShown = (value) => value !== null && value !== undefined && value !== false;

/** Create an element from "tag.class.class", its attributes and its children. */
export function h(selector, attributes = {}, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  if (classes.length) element.classList.add(...classes);
  for (const [name, value] of Object.entries(attributes)) {
    if (isShown(value)) set(element, name, value);
  }
  element.append(...children.flat(Infinity).filter(isShown));
  return element;
}

/** Update an element's children in place, which keeps the focus, the selection and typed text. */
export function patch(parent, fresh) {
  const children = [...fresh.childNodes];
  children.forEach((next, index) => {
    const node = parent.childNodes[index];
    if (!node) parent.append(next);
    else if (node.nodeName !== next.nodeName) node.replaceWith(next);
    else if (node instanceof Element) update(node, next);
    else if (node.data !== next.data) node.data = next.data;
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

function update(element, next) {
  if (element.localName === "details") next.open = element.open;
  for (const name of element.getAttributeNames()) {
    if (!next.hasAttribute(name)) element.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (element.getAttribute(name) !== value) set(element, name, value);
  }
  for (const name of HANDLERS) element[name] = next[name];
  patch(element, next);
}

function set(element, name, value) {
  if (HANDLERS.includes(name)) element[name] = value;
  // The content security policy forbids the style attribute, but not the style object.
  else if (name === "style") element.style.cssText = value;
  else element.setAttribute(name, value);
}
