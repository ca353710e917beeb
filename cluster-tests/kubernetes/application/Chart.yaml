apiVersion: v2
name: shop
description: An application that has the database as a subchart
version: 1.0.0
